package manual

import (
	"strings"
	"testing"

	"castd.test/conformance/harness"
)

// The directory `remote` stands for each pod and each other machine. FAULT cuts a transfer short: with `error` the transfer
// fails, and with `silent` it reports success. Only kubectl and the input of ssh can end silently.
const remoteCommands = `umask 022
transfer() {
    if [ -z "${FAULT:-}" ]; then cat; else head -c 1000 && [ "$FAULT" = silent ]; fi
}
kubectl() (
    [ "$1" = exec ] || exit 0
    while [ "$1" != -- ]; do shift; done
    cd remote
    if [ "$2" = cat ]; then transfer <"$3"; else "${@:2}"; fi
)
ssh() (
    [ "$1" != -n ] || shift
    cd remote && bash -c "${*:2}"
)
scp() {
    if [[ $2 == *:* ]]; then transfer <"$1" >"remote/${2#*:}"; else transfer <"remote/${1#*:}" >"$2"; fi
}
hosts=m1
`

func TestCopiedBackupIsPrivateAndSurvivesBrokenTransfer(t *testing.T) {
	t.Parallel()
	member := harness.StartAlone(t)
	for _, recipe := range []struct {
		page, heading string
		// block counts the scripts below the heading.
		block int
		// target is the path of the copy, without its extension.
		target string
		faults string
	}{
		{"docs/HELM.md", "Back up", 0, "backup", "error silent"},
		{"docs/HELM.md", "Restore from the archiver", 0, "backup", "error silent"},
		{"docs/HELM.md", "Restore a lost cluster", 0, "backup", "error silent"},
		{"docs/HELM.md", "Move from Bitnami's chart", 0, "backup", "error silent"},
		{"docs/DEPLOY.md", "Restore from a backup", 1, "backup", "error"},
		{operations, "Copy a backup", 0, "remote/backup", "error silent"},
	} {
		t.Run(recipe.heading, func(t *testing.T) {
			script := harness.Guide(t, recipe.page, recipe.heading, "/tmp/", "tmp/", "/var/backups/castd/", "tmp/",
				"--data-dir data", "--data-dir "+member.DataDir(),
				"archive restore file:///archive/main --output", "snapshot save")[recipe.block].Commands
			shell := harness.NewShell(t, longTimeout, "ETCDCTL_ENDPOINTS="+member.URL(), "TARGET="+recipe.target)
			shell.Run(t, `mkdir -p remote/tmp; castctl snapshot save backup.db; cp backup.db remote/tmp/daily.db
echo earlier | tee $TARGET.db >$TARGET.part; chmod 644 $TARGET.{db,part}`)

			for _, fault := range strings.Fields(recipe.faults) {
				// As in a terminal, an error does not end the script.
				shell.Exec(t, "bash", "-c", "FAULT="+fault+"\n"+remoteCommands+script)
				harness.Equal(t, "earlier backup after the fault "+fault, shell.Run(t, "head -c 20 $TARGET.db").Stdout, "earlier\n")
				harness.Equal(t, "mode and size of the partial copy", shell.Run(t, "stat -c '%a %s' $TARGET.part").Stdout, "600 1000\n")
				shell.Run(t, "chmod 644 $TARGET.part")
			}

			shell.Run(t, remoteCommands+script)
			shell.Run(t, "castutl snapshot status $TARGET.db; test ! -e $TARGET.part")
			harness.Equal(t, "mode", shell.Run(t, "stat -c %a $TARGET.db").Stdout, "600\n")
			harness.Equal(t, "remote files that others can read",
				shell.Run(t, "find remote/tmp -maxdepth 1 -type f -perm /077").Stdout, "")
		})
	}
}
