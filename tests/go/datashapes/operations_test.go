package datashapes

import (
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"math"
	"net/http"
	"strings"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"google.golang.org/grpc"
)

// An operation runs on the store that the earlier ones have left.
type operation struct {
	name string
	// jobGrowth is the factor by which its job can grow in a store of ten times the size.
	jobGrowth float64
	run       func(s *store)
}

const constant, linear = 1, 10

func times(count int, run func(s *store)) func(s *store) {
	return func(s *store) {
		for range count {
			run(s)
		}
	}
}

func getPrefix(options ...clientv3.OpOption) func(s *store) {
	return func(s *store) {
		s.check(s.client.Get(s.ctx, prefix, append(options, clientv3.WithPrefix())...))
	}
}

var operations = []operation{
	{"fill", linear, fill},
	{"create watchers", linear, createWatchers},
	{"put a small key", constant, times(200, func(s *store) { s.check(s.client.Put(s.ctx, prefix+"a", "")) })},
	{"overwrite", linear, times(20, func(s *store) {
		s.check(s.client.Put(s.ctx, s.key(0), s.value(0), clientv3.WithIgnoreLease(), clientv3.WithPrevKV()))
	})},
	{"get", constant, times(100, func(s *store) { s.check(s.client.Get(s.ctx, s.key(0))) })},
	{"get an old revision", constant, times(100, func(s *store) {
		s.check(s.client.Get(s.ctx, s.key(0), clientv3.WithRev(s.first)))
	})},
	{"count", constant, times(20, getPrefix(clientv3.WithCountOnly()))},
	{"page", constant, times(20, getPrefix(clientv3.WithLimit(5)))},
	{"page of an old revision", linear, times(20, func(s *store) {
		getPrefix(clientv3.WithLimit(5), clientv3.WithRev((s.first+s.filled)/2))(s)
	})},
	{"list", linear, getPrefix()},
	{"list an old revision", linear, func(s *store) { getPrefix(clientv3.WithRev((s.first + s.filled) / 2))(s) }},
	{"list descending", linear, getPrefix(clientv3.WithSort(clientv3.SortByKey, clientv3.SortDescend))},
	{"list in pages", linear, func(s *store) { listInPages(s, 0) }},
	{"list an old revision in pages", linear, func(s *store) { listInPages(s, (s.first+s.filled)/2) }},
	{"list keys", linear, getPrefix(clientv3.WithKeysOnly())},
	{"list as a stream", linear, listAsStream},
	{"list as JSON", linear, listAsJSON},
	{"sort by value", linear, getPrefix(clientv3.WithSort(clientv3.SortByValue, clientv3.SortAscend))},
	{"first by value", linear, getPrefix(clientv3.WithSort(clientv3.SortByValue, clientv3.SortAscend), clientv3.WithLimit(1))},
	{"last key", linear, times(5, getPrefix(clientv3.WithLastKey()...))},
	{"first created", linear, times(5, getPrefix(clientv3.WithFirstCreate()...))},
	{"filter by revision", linear, times(5, func(s *store) { getPrefix(clientv3.WithMinModRev(s.filled))(s) })},
	{"compare versions", linear, times(5, compareAll(clientv3.Version(prefix), 0))},
	{"compare values", linear, times(2, compareAll(clientv3.Value(prefix), "\x00"))},
	{"watch all history", linear, func(s *store) { watchHistory(s, prefix, clientv3.WithPrefix()) }},
	{"watch a key's history", linear, func(s *store) { watchHistory(s, s.key(0), clientv3.WithPrevKV()) }},
	{"keep alive", constant, times(100, func(s *store) { s.check(s.client.KeepAliveOnce(s.ctx, s.lease)) })},
	{"keys of a lease", linear, times(5, func(s *store) { s.check(s.client.TimeToLive(s.ctx, s.lease, clientv3.WithAttachedKeys())) })},
	{"list leases", linear, times(5, func(s *store) { s.check(s.client.Leases(s.ctx)) })},
	{"lock and elect", constant, lockAndElect},
	{"list users and roles", linear, func(s *store) { s.becomeRoot(); times(20, listUsers)(s) }},
	{"status and members", constant, times(20, func(s *store) {
		s.check(s.client.Status(s.ctx, s.Addr))
		s.check(s.client.MemberList(s.ctx))
		s.check(s.client.AlarmList(s.ctx))
	})},
	{"scrape metrics", constant, times(10, func(s *store) { s.check(s.Get("/metrics")) })},
	{"idle for a second", constant, func(*store) { time.Sleep(time.Second) }},
	{"hash", linear, func(s *store) { s.check(s.client.HashKV(s.ctx, s.Addr, 0)) }},
	{"backup", linear, backup},
	{"list with the tool", linear, listWithTool("simple")},
	{"list with the tool as JSON", linear, listWithTool("json")},
	{"list with the tool as fields", linear, listWithTool("fields")},
	{"save with the tool", linear, func(s *store) { s.runTool(s.ctl, "--endpoints", s.URL(), "snapshot", "save", s.backupPath()) }},
	{"restore", linear, func(s *store) {
		s.runTool(s.utl, "snapshot", "restore", s.backupPath(), "--data-dir", s.DataDir()+"-restored")
	}},
	{"restart", linear, restart},
	{"resume watchers", linear, createWatchers},
	{"revoke a lease", linear, func(s *store) { s.check(s.client.Revoke(s.ctx, s.lease)) }},
	{"delete half with prev_kv", linear, func(s *store) {
		s.check(s.client.Delete(s.ctx, s.key(s.n/2), clientv3.WithRange(s.key(s.n)), clientv3.WithPrevKV()))
	}},
	{"delete all", linear, deleteAll},
	{"compact", linear, func(s *store) { s.check(s.client.Compact(s.ctx, s.revision(), clientv3.WithCompactPhysical())) }},
	{"defragment", linear, func(s *store) { s.check(s.client.Defragment(s.ctx, s.Addr)) }},
}

func (s *store) revision() int64 {
	found, err := s.client.Get(s.ctx, prefix)
	harness.Fatal(s.TB, err)
	return found.Header.Revision
}

func (s *store) becomeRoot() {
	if s.client.Username != "" {
		s.connect("root")
	}
}

func fill(s *store) {
	lease, err := s.client.Grant(s.ctx, 3600)
	harness.Fatal(s.TB, err)
	s.lease, s.first = lease.ID, s.revision()+1
	s.shape.fill(s)
	s.filled = s.revision()
}

// createWatchers creates the shape's watchers, which read all their events.
func createWatchers(s *store) {
	if s.shape.watch == nil {
		return
	}
	deleted := make(chan struct{}, s.n)
	for i := range s.n {
		key, options := s.shape.watch(s, i)
		responses := s.client.Watch(s.ctx, key, append(options, clientv3.WithCreatedNotify())...)
		<-responses
		go func() {
			for response := range responses {
				if len(response.Events) > 0 && response.Events[0].Type == clientv3.EventTypeDelete {
					deleted <- struct{}{}
					return
				}
			}
		}()
	}
	s.awaitDeletion = func() {
		for range s.n {
			<-deleted
		}
	}
}

func deleteAll(s *store) {
	s.check(s.client.Delete(s.ctx, prefix, clientv3.WithPrefix()))
	if s.awaitDeletion != nil {
		s.awaitDeletion()
	}
}

func listInPages(s *store, revision int64) {
	end := clientv3.WithRange(clientv3.GetPrefixRangeEnd(prefix))
	for from := prefix; ; {
		page, err := s.client.Get(s.ctx, from, end, clientv3.WithLimit(500), clientv3.WithRev(revision))
		harness.Fatal(s.TB, err)
		if !page.More {
			return
		}
		from = string(page.Kvs[len(page.Kvs)-1].Key) + "\x00"
	}
}

func listAsStream(s *store) {
	request := &pb.RangeRequest{Key: []byte(prefix), RangeEnd: []byte(clientv3.GetPrefixRangeEnd(prefix))}
	stream, err := pb.NewKVClient(s.client.ActiveConnection()).RangeStream(s.ctx, request, grpc.MaxCallRecvMsgSize(math.MaxInt32))
	for err == nil {
		_, err = stream.Recv()
	}
	if !errors.Is(err, io.EOF) {
		s.Fatal(err)
	}
}

func listAsJSON(s *store) {
	encode := func(text string) string { return base64.StdEncoding.EncodeToString([]byte(text)) }
	body := fmt.Sprintf(`{"key":%q,"range_end":%q}`, encode(prefix), encode(clientv3.GetPrefixRangeEnd(prefix)))
	request, err := http.NewRequestWithContext(s.ctx, http.MethodPost, s.URL()+"/v3/kv/range", strings.NewReader(body))
	harness.Fatal(s.TB, err)
	if s.client.Username != "" {
		login, err := s.client.Authenticate(s.ctx, s.client.Username, s.client.Password)
		harness.Fatal(s.TB, err)
		request.Header.Set("Authorization", login.Token)
	}
	reply, err := http.DefaultClient.Do(request)
	harness.Fatal(s.TB, err)
	defer reply.Body.Close()
	harness.Equal(s.TB, "status", reply.StatusCode, http.StatusOK)
	s.check(io.Copy(io.Discard, reply.Body))
}

func compareAll(target clientv3.Cmp, other any) func(s *store) {
	return func(s *store) {
		s.check(s.client.Txn(s.ctx).If(clientv3.Compare(target, "!=", other).WithPrefix()).Then(clientv3.OpPut("/compared", "")).Commit())
	}
}

// watchHistory reads the events up to the last change of the first key.
func watchHistory(s *store, key string, option clientv3.OpOption) {
	found, err := s.client.Get(s.ctx, s.key(0), clientv3.WithKeysOnly())
	harness.Fatal(s.TB, err)
	ctx, cancel := context.WithCancel(s.ctx)
	defer cancel()
	for response := range s.client.Watch(ctx, key, option, clientv3.WithRev(s.first)) {
		harness.Fatal(s.TB, response.Err())
		if response.Events[len(response.Events)-1].Kv.ModRevision >= found.Kvs[0].ModRevision {
			return
		}
	}
	s.Fatal("the watch has ended")
}

func lockAndElect(s *store) {
	session, err := concurrency.NewSession(s.client)
	harness.Fatal(s.TB, err)
	defer session.Close()
	mutex, election := concurrency.NewMutex(session, "/lock"), concurrency.NewElection(session, "/election")
	for range 20 {
		harness.Fatal(s.TB, errors.Join(mutex.Lock(s.ctx), mutex.Unlock(s.ctx), election.Campaign(s.ctx, "me"), election.Resign(s.ctx)))
	}
}

func listUsers(s *store) {
	s.check(s.client.UserList(s.ctx))
	roles, err := s.client.RoleList(s.ctx)
	harness.Fatal(s.TB, err)
	if len(roles.Roles) > 0 {
		s.check(s.client.RoleGet(s.ctx, roles.Roles[0]))
	}
}

func backup(s *store) {
	snapshot, err := s.client.Snapshot(s.ctx)
	harness.Fatal(s.TB, err)
	defer snapshot.Close()
	s.check(io.Copy(io.Discard, snapshot))
}

// restart also ends the watchers.
func restart(s *store) {
	s.client.Close()
	s.Stop(s.TB)
	s.Restart(s.TB)
	s.connect(s.client.Username)
}
