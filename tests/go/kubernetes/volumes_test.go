package kubernetes

import (
	"fmt"
	"math/rand"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"castd.test/conformance/harness"
)

// `claim NAME [OWNER]` creates a claim with a new volume, whose directory stands for its data.
const volumeFunctions = `k() { kubectl -n $NS "$@"; }
remove() { k delete --wait=false "$@"; }
claim() {
  local dir=$(mktemp -d $PWD/$NS-XXXXXXXX) owners= common="accessModes: [ReadWriteOnce], storageClassName: ''"
  local volume=$(basename ${dir,,})
  [ -z "${2:-}" ] || owners="{apiVersion: v1, kind: ConfigMap, name: $2, uid: '$(k get configmap $2 -o jsonpath={.metadata.uid})'}"
  echo orders >$dir/table
  k create --validate=false -f - <<END
---
{apiVersion: v1, kind: PersistentVolume, metadata: {name: $volume, labels: {claim: $NS-$1}},
 spec: {$common, capacity: {storage: 1Gi}, persistentVolumeReclaimPolicy: Delete, hostPath: {path: $dir}, claimRef: {namespace: $NS, name: $1}}}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: $1, ownerReferences: [$owners]},
 spec: {$common, resources: {requests: {storage: 1Gi}}, volumeName: $volume}}
END
}
`

const volumeWorkload = `k create namespace $NS; k create configmap owner; claim free; claim used; claim owned owner
k wait --for create serviceaccount/default --timeout 4m
k run db --image db --overrides '{"spec": {"nodeName": "none", "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "used"}}]}}'
k wait --for jsonpath={.status.phase}=Bound pvc --all --timeout 4m`

// mistakes draws a script. A command may fail, because an earlier command has deleted its object.
func mistakes(random *rand.Rand, count int) (script string) {
	for range count {
		name := harness.Pick(random, "free", "used", "owned")
		script += "(" + harness.Pick(random,
			"remove pvc "+name,
			"remove pv --selector claim=$NS-"+name,
			"remove configmap owner --cascade="+harness.Pick(random, "background", "foreground"),
			"remove configmap owner; k create configmap owner",
			"remove namespace $NS",
			"remove pod db --force",
			`k patch pvc `+name+` -p '{"metadata": {"finalizers": null}}'; remove pvc `+name,
			"remove pvc "+name+"; k create namespace $NS; claim "+name,
		) + ") || true\n"
	}
	return script
}

type volumeAccident struct {
	namespace string
	// The controllers act on the early mistakes, and are stopped before they see the late mistakes.
	early, late string
	// burst chooses among the moments that the command lists.
	burst       int
	isProtected bool
	intact      []string
	undelete    harness.Result
}

// guide returns a script of the manual: 0 protects the volumes, and 2 restores their policies.
func (a *volumeAccident) guide(t testing.TB, number int) string {
	repository, err := filepath.Abs("../../..")
	harness.Fatal(t, err)
	return harness.Guide(t, "docs/KUBERNETES.md", "I deleted objects", "/usr/share/castd", repository,
		"shop", a.namespace, "volume-policies", a.namespace)[number].Commands
}

func (p *plane) undo(a *volumeAccident) {
	a.intact, _ = filepath.Glob(filepath.Join(p.shell.Dir, a.namespace+"-*", "table"))
	p.run("touch " + a.namespace + ".txt")
	if a.isProtected {
		// A repeat must keep the saved policies.
		p.run(a.guide(p.t, 0) + "\n" + a.guide(p.t, 0))
	}
	command := "castctl undelete --apply --kubernetes namespace/" + a.namespace
	a.undelete = p.shell.Try(p.t, command)
	if moments := regexp.MustCompile(` --at \d+`).FindAllString(a.undelete.Stderr, -1); a.undelete.Stdout == "" && moments != nil {
		a.undelete = p.shell.Try(p.t, command+moments[a.burst%len(moments)])
	}
}

func TestGeneratedAccidentsDestroyNoVolume(t *testing.T) {
	harness.EachSeed(t, 2, func(t *testing.T, random *rand.Rand) {
		p := startPlane(t, harness.StartCluster(t, 1))
		all := make([]volumeAccident, workers)
		for number := range all {
			all[number] = volumeAccident{namespace: fmt.Sprint("n", number), isProtected: number%2 == 0, burst: random.Intn(6),
				early: mistakes(random, random.Intn(4)), late: mistakes(random, 1+random.Intn(2))}
		}
		// This accident shows that the controllers destroy an unprotected volume.
		all[1].early = ""
		all[1].late = "remove configmap owner; k create configmap owner"
		run := func(a *volumeAccident, script string) error {
			return p.shell.Try(t, "NS="+a.namespace+"\n"+volumeFunctions+script).Err()
		}
		stopControllers := p.start(withVolumes)
		p.each(len(all), func(n int) error { return run(&all[n], volumeWorkload) })
		p.each(len(all), func(n int) error { return run(&all[n], all[n].early) })
		stopControllers()
		// One at a time, because any volume that is marked after a moment fails the undelete of that moment.
		for n := range all {
			harness.Fatal(t, run(&all[n], all[n].late))
			p.undo(&all[n])
		}
		p.start(withVolumes)
		p.run("kubectl delete pods --all --all-namespaces --force")
		// The second pass gives the controllers time to act on the restored policies.
		for range 2 {
			p.each(len(all), func(n int) error { return run(&all[n], all[n].guide(t, 2)) })
		}

		destroyed := 0
		for _, a := range all {
			t.Logf("%s: protected %t, exit code %d, intact volumes %d", a.namespace, a.isProtected, a.undelete.Code, len(a.intact))
			for _, table := range a.intact {
				if _, err := os.Stat(table); err == nil {
					continue
				}
				destroyed++
				volume := strings.ToLower(filepath.Base(filepath.Dir(table)))
				isNamed := a.undelete.Stdout == "" || strings.Contains(a.undelete.Stderr, "kubectl patch pv "+volume)
				if a.isProtected || a.undelete.Code != 1 || !isNamed {
					t.Errorf("%s is destroyed after %+v", volume, a)
				}
			}
		}
		harness.Equal(t, "a volume is destroyed", destroyed > 0, true)
		harness.Matches(t, p.run("kubectl get pv"), `Delete +Bound +n[0246]/`)
	})
}
