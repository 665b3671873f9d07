# shellcheck shell=bash
# A cluster from the guide of castd 0.5 takes the steps of docs/DEPLOY.md that convert it.
: "${SCRATCH:?start this test with tests/packages/run}"
mkdir -p "$SCRATCH/old/target/packages"
git archive 8392b664 docs/DEPLOY.md scripts/certificates | tar -x -C "$SCRATCH/old"
. tests/packages/machines.sh
cp castd.deb "$SCRATCH/old/target/packages/castd_0.5.0-1_any.deb"
cd "$SCRATCH/old" || exit
EDIT='s/\(0.5.0-1\) //' guide 'Create the cluster' {1..6}

cd - || exit
cp -a "$SCRATCH/old/certs" .
EDIT='/^Setting up/d' guide 'Create the cluster' 1 2 3 4 6
guide 'Change a setting' 2
guide 'Add an application' 1 2
guide 'Create the cluster' 7 8 9
connects "$SCRATCH/old/certs/clients/client" 10.0.0.2
guide 'Convert a cluster with castd.yaml' 6
fails connects "$SCRATCH/old/certs/clients/client" 10.0.0.2
guide 'Add an application' 2
[ "$(ctl get greeting --print-value-only)" = hello ]
