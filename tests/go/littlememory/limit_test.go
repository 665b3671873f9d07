package littlememory

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
)

const keyLimit = "castd_key_memory_max_bytes"

// putKeys writes long keys of about this many bytes in all, and stops at the first error.
func putKeys(t *testing.T, c *clientv3.Client, prefix string, bytes int) (err error) {
	const keyBytes = 100_000
	for n := 0; n < bytes/keyBytes && err == nil; n++ {
		_, err = c.Put(harness.Context(t, time.Minute), fmt.Sprint(prefix, n, strings.Repeat("-", keyBytes)), "")
	}
	return err
}

func waitForPut(t *testing.T, c *clientv3.Client) {
	t.Helper()
	harness.Eventually(t, 20*time.Second, "a put is accepted", func() error {
		_, err := c.Put(harness.Context(t, 10*time.Second), "k", "")
		return err
	})
}

func TestMemberFullOfKeysIsUnhealthyUntilItsLimitRises(t *testing.T) {
	s := startWithin(t, 64<<20)
	c := s.Client(t)
	harness.WantError(t, putKeys(t, c, "k", 64<<20), codes.ResourceExhausted, keyMemoryFull)
	s.WaitForPage(t, "/health", http.StatusServiceUnavailable, `"reason":"ALARM NOSPACE"`)
	for _, path := range []string{"/health?serializable=true", "/health?exclude=NOSPACE", "/livez", "/readyz"} {
		s.WaitForPage(t, path, http.StatusOK, "")
	}
	status, err := s.Status()
	harness.Fatal(t, err)
	harness.Equal(t, "errors", strings.Join(status.Errors, ","), fmt.Sprintf("memberID:%d alarm:NOSPACE ,%s", s.ID(t), keyMemoryFull))
	shell := harness.NewShell(t, "ETCDCTL_ENDPOINTS="+s.URL())
	shell.Run(t, `! castctl endpoint health 2>error && grep 'Active Alarm(s): NOSPACE' error && test -z "$(castctl alarm list)"`)
	shell.Run(t, "castctl limit set --for-host 10.0.0.7 --writes 0")

	clients := s.Metric(t, "castd_client_connections_max")
	s.ChangeMemory(t, 256<<20, false)
	waitForPut(t, c)
	s.WaitForPage(t, "/health", http.StatusOK, `"true"`)
	shell.Run(t, "castctl endpoint health")
	if now := s.Metric(t, "castd_client_connections_max"); now < 3*clients {
		t.Errorf("the limit of connections rose from %.0f to %.0f", clients, now)
	}
}

// The queues that were planned for the first limit are larger than the second.
func TestFallingLimitRefusesKeysAndEndsNoMember(t *testing.T) {
	s := startWithin(t, 8<<30)
	c := s.Client(t)
	s.ChangeMemory(t, 96<<20, true)
	for n := range 300 {
		_, err := c.Put(harness.Context(t, time.Minute), key(n), strings.Repeat("v", 1_000_000))
		harness.Fatal(t, err)
	}
	harness.WantError(t, putKeys(t, c, "k", 96<<20), codes.ResourceExhausted, keyMemoryFull)
}

func TestVoterRefusesKeysOnlyForASmallVoterThatTheQuorumNeeds(t *testing.T) {
	c := harness.PrepareCluster(t, 3)
	small, large, third := c.Members[0], c.Members[1], c.Members[2]
	small.LimitMemory(t, 128<<20)
	c.StartAll(t)
	client := large.SingleClient(t)
	harness.Fatal(t, putKeys(t, client, "k", int(small.Metric(t, keyLimit))+1<<20))
	small.WaitForLog(t, "refusing puts")

	third.Stop(t)
	large.WaitForPage(t, "/health", http.StatusServiceUnavailable, "ALARM NOSPACE")
	harness.WantError(t, putKeys(t, client, "more", 1<<20), codes.ResourceExhausted, keyMemoryFull)
	large.WaitForLog(t, fmt.Sprintf(`"full-member-id":"%x"`, small.ID(t)))
	small.ChangeMemory(t, 256<<20, false)
	waitForPut(t, client)
	harness.WantError(t, putKeys(t, client, "more", 256<<20), codes.ResourceExhausted, keyMemoryFull)
	small.CatchUp(t)
	harness.Equal(t, keyLimit, large.Metric(t, keyLimit), small.Metric(t, keyLimit))

	third.Restart(t)
	waitForPut(t, client)
	large.WaitForLog(t, "accepting puts again")
}

// Each round leaves another whole store behind, which only the stalled client still needs.
func TestStalledClientsKeepOnlyTheOldStoresThatFit(t *testing.T) {
	for _, kind := range []string{"watcher", "list", "backup and watcher"} {
		t.Run(kind, func(t *testing.T) {
			s := startWithin(t, 128<<20, "--unsafe-no-fsync")
			c, ctx := s.Client(t), harness.Context(t, 5*time.Minute)
			all := &pb.WatchCreateRequest{Key: allKeys.Key, RangeEnd: allKeys.RangeEnd}
			if strings.HasSuffix(kind, "watcher") {
				stream, err := pb.NewWatchClient(unreadConn(t, s)).Watch(ctx)
				harness.Fatal(t, err)
				harness.Fatal(t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: all}}))
				_, err = stream.Recv()
				harness.Fatal(t, err)
			}
			for round := range 7 {
				harness.Fatal(t, putKeys(t, c, fmt.Sprint("r/", round), int(s.Metric(t, keyLimit)*0.9)))
				if kind == "list" {
					store{Server: s, ctx: ctx}.stall(t)
				}
				if strings.HasPrefix(kind, "backup") && round == 0 {
					backup, err := pb.NewMaintenanceClient(unreadConn(t, s)).Snapshot(ctx, &pb.SnapshotRequest{})
					harness.Fatal(t, err)
					_, err = backup.Recv()
					harness.Fatal(t, err)
				}
				deleted, err := c.Delete(ctx, "r/", clientv3.WithPrefix())
				harness.Fatal(t, err)
				_, err = c.Put(ctx, "other", "")
				harness.Fatal(t, err)
				_, err = c.Compact(ctx, deleted.Header.Revision+1, clientv3.WithCompactPhysical())
				harness.Fatal(t, err)
			}
		})
	}
}

// Each view counts as most of the pool, but they share their keys.
func TestListsOutlastCompactionsWhileTheMemoryIsFree(t *testing.T) {
	s := startWithin(t, 256<<20, "--unsafe-no-fsync")
	c, ctx := s.Client(t), harness.Context(t, 5*time.Minute)
	harness.Fatal(t, putKeys(t, c, "r/", int(s.Metric(t, keyLimit)*0.7)))
	var lists []grpc.ClientStream
	for range 3 {
		lists = append(lists, store{Server: s, ctx: ctx}.stall(t))
		written, err := c.Put(ctx, "other", "")
		harness.Fatal(t, err)
		_, err = c.Compact(ctx, written.Header.Revision, clientv3.WithCompactPhysical())
		harness.Fatal(t, err)
		// A waiting response notices a compaction within this time.
		time.Sleep(time.Second / 2)
	}
	for _, list := range lists {
		harness.Fatal(t, list.RecvMsg(&pb.RangeResponse{}))
	}
}
