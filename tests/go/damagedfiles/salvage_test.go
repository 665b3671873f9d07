package damagedfiles

import (
	"testing"

	"castd.test/conformance/harness"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const salvage = "castutl snapshot save --data-dir $DATA --salvage s.db"

func TestSalvageEndsOnlyBeforeAnEntryThatNeedsTheDamagedValue(t *testing.T) {
	t.Parallel()
	put := clientv3.OpPut("b", "1")
	keep := clientv3.OpPut("k\x1b", "", clientv3.WithIgnoreValue())
	compare := []clientv3.Cmp{clientv3.Compare(clientv3.Value("k").WithPrefix(), "=", "other")}
	ops := func(ops ...clientv3.Op) []clientv3.Op { return ops }
	const named = `Lost: key "k\\x1b"\n`
	const stopped = "revision 4\n.*" + named + "Lost: all later writes.*compares or keeps.*authentication is OFF"
	for name, c := range map[string]struct {
		op           clientv3.Op
		report, keys string
		code         int
	}{
		"kept":             {clientv3.OpTxn(nil, ops(put, keep), nil), stopped, "a", partial},
		"compared":         {clientv3.OpTxn(nil, ops(put, clientv3.OpTxn(compare, nil, nil)), nil), stopped, "a", partial},
		"branch not taken": {clientv3.OpTxn(nil, ops(put), ops(keep)), named + "The state is partial", "abc", partial},
		"overwritten":      {clientv3.OpPut("k\x1b", "new", clientv3.WithPrevKV()), "history before revision 6\nThe state is whole", "ack\x1b", 0},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s, shell := start(t)
			ctx := harness.Context(t, limit)
			shell.Run(t, `castctl put $'k\e' older; castctl put $'k\e' VALUE`)
			checkpoint(t, s)
			for _, op := range ops(clientv3.OpPut("a", "1"), c.op, clientv3.OpPut("c", "1")) {
				_, err := s.Client(t).Do(ctx, op)
				harness.Fatal(t, err)
			}
			s.Kill(t)
			shell.Run(t, damageValue("VALUE", "$DATA/member/snap/blocks-*"))
			result := shell.Try(t, salvage)
			harness.Matches(t, result.Stdout+result.Stderr, c.report)
			harness.Equal(t, "exit code", result.Code, c.code)
			all, err := restoreInCastd(t, shell.Dir+"/s.db").Client(t).Get(ctx, "", clientv3.WithFromKey())
			harness.Fatal(t, err)
			keys := ""
			for _, kv := range all.Kvs {
				keys += string(kv.Key)
			}
			harness.Equal(t, "keys", keys, c.keys)
		})
	}
}

func TestManualSalvagesAMember(t *testing.T) {
	t.Parallel()
	s, shell := start(t)
	shell.Run(t, "castctl put /app/config VALUE; castctl put /app/other 1")
	checkpoint(t, s)
	shell.Run(t, "castctl put /app/other 2")
	s.Stop(t)
	shell.Run(t, damageValue("VALUE", "$DATA/member/{snap/blocks-*,wal/*.wal}"))
	steps := harness.Guide(t, "docs/DAMAGE.md", "Salvage a member", "/var/lib/etcd/default", s.DataDir(),
		"10.0.0.1:2380", s.PeerAddr, "chown -R etcd:", "ls")
	harness.Fatal(t, steps[0].Check(shell.Try(t, steps[0].Commands).Stdout))
	shell.Run(t, "mkdir $DATA/lost+found")
	shell.Follow(t, steps[1])
	s.Restart(t)
	harness.Equal(t, "keys", shell.Run(t, "castctl get /app/ --prefix").Stdout, "/app/other\n2\n")
}
