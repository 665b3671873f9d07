package damagedfiles

import (
	"strings"
	"testing"

	"castd.test/conformance/harness"
)

// startWithDamagedValue returns a member that has not read the damaged value of the key a yet. The key b is intact.
func startWithDamagedValue(t *testing.T) (*harness.Server, *harness.Shell) {
	s, shell := start(t)
	shell.Run(t, "castctl put a VALUE; castctl put b 1")
	s.Stop(t)
	shell.Run(t, damageValue("VALUE", "$DATA/member/snap/blocks-*"))
	s.Restart(t)
	return s, shell
}

func TestEachReaderOfADamagedValueEndsTheMember(t *testing.T) {
	t.Parallel()
	for name, script := range map[string]string{
		"get":            "castctl get a",
		"sorted range":   "castctl get a c --sort-by VALUE --keys-only",
		"hash":           "castctl endpoint hashkv",
		"watch":          "timeout 10 castctl watch a --rev 2",
		"backup":         "castctl snapshot save s.db",
		"compaction":     "castctl compact 3 >/dev/null; false",
		"previous value": "castctl put a new --prev-kv",
		"kept value":     "castctl put a --ignore-value",
		"comparison":     `printf 'value("a") = "x"\n\nput c 1\n\nput c 2\n\n' | castctl txn`,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s, shell := startWithDamagedValue(t)
			result := shell.Try(t, "export ETCDCTL_COMMAND_TIMEOUT=5s; "+script)
			harness.Equal(t, "the command succeeds", result.Code == 0, false)
			harness.Equal(t, "exit code", s.WaitForExit(t).ExitCode(), 1)
			harness.Matches(t, s.Log(t), `"fatal".*blocks-.*CRC mismatch.*`+waysOut)
			harness.Equal(t, "a panic", strings.Contains(s.Log(t)+result.Stderr, "panic"), false)
		})
	}
}

func TestDamagedValueAtOneMemberChangesNoResultOfAWrite(t *testing.T) {
	t.Parallel()
	c := harness.StartCluster(t, 3)
	damaged, healthy := c.Followers(t)[0], c.Leader(t)
	shell := c.Shell(t, "DATA="+damaged.DataDir(), "HEALTHY="+healthy.URL())
	shell.Run(t, "castctl put a VALUE")
	damaged.CatchUp(t)
	damaged.Stop(t)
	shell.Run(t, "cp -a $DATA/member/snap intact; "+damageValue("VALUE", "$DATA/member/snap/blocks-*"))
	damaged.Restart(t)
	shell.Run(t, "ETCDCTL_ENDPOINTS=$HEALTHY castctl put a --ignore-value")
	harness.Equal(t, "exit code", damaged.WaitForExit(t).ExitCode(), 1)

	shell.Run(t, "cp intact/blocks-* $DATA/member/snap")
	damaged.Restart(t)
	found, err := damaged.SingleClient(t).Get(harness.Context(t, limit), "a")
	harness.Fatal(t, err)
	harness.Equal(t, "value", string(found.Kvs[0].Value), "VALUE")
	harness.Equal(t, "version", found.Kvs[0].Version, 2)
}
