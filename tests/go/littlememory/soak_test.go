package littlememory

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

// churn creates one of everything under a new name, and removes it again.
func churn(ctx context.Context, s *harness.Server, root *clientv3.Client, round int) (err error) {
	name := fmt.Sprint("n", round)
	try := func(_ any, failure error) { err = errors.Join(err, failure) }
	try(root.RoleAdd(ctx, name))
	try(root.RoleGrantPermission(ctx, name, name, name+"0", clientv3.PermissionType(clientv3.PermReadWrite)))
	try(root.UserAdd(ctx, name, "x"))
	try(root.UserGrantRole(ctx, name, name))
	user, failure := clientv3.New(clientv3.Config{Endpoints: []string{s.Addr}, Username: name, Password: "x", Logger: zap.NewNop()})
	if failure != nil {
		return failure
	}
	defer user.Close()
	lease, failure := user.Grant(ctx, 60)
	if failure != nil {
		return failure
	}
	events := user.Watch(ctx, name+"/", clientv3.WithPrefix(), clientv3.WithPrevKV(), clientv3.WithCreatedNotify())
	<-events
	for n := range 20 {
		try(user.Put(ctx, fmt.Sprint(name, "/", n%10), strings.Repeat("v", 200*n), clientv3.WithLease(lease.ID)))
		try(root.Put(ctx, fmt.Sprint("kept/", (20*round+n)%2500), strings.Repeat("v", 4500)))
	}
	<-events
	try(user.KeepAliveOnce(ctx, lease.ID))
	try(user.Revoke(ctx, lease.ID))
	try(root.UserDelete(ctx, name))
	try(root.RoleDelete(ctx, name))
	if round%20 == 19 {
		added, failure := root.MemberAddAsLearner(ctx, []string{harness.FreeURL()})
		if failure != nil {
			return failure
		}
		try(root.MemberRemove(ctx, added.Member.ID))
		try(root.Compact(ctx, lease.Revision))
	}
	return err
}

// After a third of the time, nothing may grow any more.
func TestResourcesLevelOffUnderChurn(t *testing.T) {
	const samples = 30
	length := 15 * time.Second
	s := harness.StartAlone(t)
	if harness.IsFull() {
		length = 10 * time.Minute
	} else {
		// With this limit, the log and the caches are full after a few rounds.
		s.Kill(t)
		s.LimitMemory(t, 128<<20)
		s.Restart(t)
	}
	s.EnableAuth(t)
	root := s.ClientAs(t, "root")
	ctx, round, found := harness.Context(t, 2*length+5*time.Minute), 0, map[string][]int64{}
	for range samples {
		for end, least := time.Now().Add(length/samples), round+4; round < least || time.Now().Before(end); round++ {
			harness.Fatal(t, churn(ctx, s, root, round))
		}
		metrics, err := s.Get("/metrics")
		harness.Fatal(t, err)
		for name, value := range map[string]int64{
			"files": s.OpenFiles(t), "threads": s.Threads(t), "series": int64(strings.Count(metrics.Body, "\n")), "MB": s.Memory(t) / 1e6,
		} {
			found[name] = append(found[name], value)
		}
	}
	for name, values := range found {
		t.Logf("%s in %d rounds: %v", name, round, values)
		// A steady leak shows only by what it adds between these two periods.
		middle, last := values[samples/3:samples/2], values[5*samples/6:]
		// Up to eight block files are open before they are merged, and each has one descriptor.
		// A removed member keeps its 50 series for two seconds.
		slack := map[string]int64{"files": 8, "threads": 4, "series": 150, "MB": 5}[name]
		if slices.Min(last) > slices.Max(middle)+slack {
			t.Errorf("%s grow: %v", name, values)
		}
	}
}
