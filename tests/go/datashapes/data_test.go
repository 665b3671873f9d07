package datashapes

import (
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"castd.test/conformance/harness"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

// A shape of data. Its size n is the number of keys, unless fill says otherwise.
type shape struct {
	name                    string
	n, keyBytes, valueBytes int
	fill                    func(s *store)
	// watch returns the key and the options of watcher i of n.
	watch func(s *store, i int) (string, []clientv3.OpOption)
	// operations replace the usual ones.
	operations []operation
	hasV2      bool
}

// keysPerWatcher is the number of keys for each watcher in the shapes with watchers.
const keysPerWatcher = 50

var shapes = []shape{
	{name: "small", n: 10_000, keyBytes: 18, valueBytes: 256, fill: fillKeys},
	{name: "scattered-saved", n: 5000, keyBytes: 42, valueBytes: 256, fill: fillScattered},
	{name: "scattered-saved-4kB", n: 1000, keyBytes: 42, valueBytes: 4500, fill: fillScattered},
	{name: "values-4kB", n: 3000, keyBytes: 70, valueBytes: 4500, fill: fillKeys},
	{name: "values-64kB", n: 200, keyBytes: 70, valueBytes: 64_000, fill: fillKeys},
	{name: "values-1MB", n: 12, keyBytes: 70, valueBytes: 1_000_000, fill: fillKeys},
	{name: "keys-10kB", n: 500, keyBytes: 10_000, valueBytes: 8, fill: fillKeys},
	{name: "keys-1MB", n: 10, keyBytes: 1_000_000, valueBytes: 8, fill: fillKeys},
	{name: "revisions", n: 5000, keyBytes: 70, valueBytes: 256, fill: fillRevisions},
	{name: "tombstones", n: 10_000, keyBytes: 70, valueBytes: 8, fill: fillTombstones},
	{name: "keys-on-a-lease", n: 5000, keyBytes: 70, valueBytes: 8, fill: fillLease},
	{name: "leases", n: 2000, keyBytes: 70, valueBytes: 8, fill: fillLeases},
	{name: "users", n: 15, keyBytes: 70, valueBytes: 8, fill: fillUsers},
	{name: "members", n: 10, keyBytes: 70, valueBytes: 8, fill: fillMembers},
	{name: "key-watchers", n: 300, keyBytes: 70, valueBytes: 8, fill: fillWatched, watch: watchKey},
	{name: "range-watchers", n: 300, keyBytes: 70, valueBytes: 8, fill: fillWatched, watch: watchOwnRange},
	{name: "overlapping-watchers", n: 50, keyBytes: 70, valueBytes: 8, fill: fillFixed, watch: watchAllKeys},
	{name: "connections", n: 200, keyBytes: 70, valueBytes: 256, operations: crowdOperations},
	{name: "v2", n: 200, keyBytes: 70, valueBytes: 256, operations: v2Operations, hasV2: true},
}

// key returns keys that differ only at their end.
func (s *store) key(i int) string {
	return prefix + strings.Repeat("k", s.shape.keyBytes-len(prefix)-8) + fmt.Sprintf("%08d", i)
}

// value returns values that differ only at their end, in another order than their keys.
func (s *store) value(i int) string {
	return strings.Repeat("v", s.shape.valueBytes-8) + fmt.Sprintf("%08d", i*7919%100_003)
}

// connect replaces the client. All users have the password x.
func (s *store) connect(user string) {
	config := clientv3.Config{Endpoints: []string{s.Addr}, DialTimeout: time.Minute, MaxCallSendMsgSize: 8 << 20, Logger: zap.NewNop()}
	if user != "" {
		config.Username, config.Password = user, "x"
	}
	client, err := clientv3.New(config)
	harness.Fatal(s.TB, err)
	if s.client != nil {
		s.client.Close()
	}
	s.Cleanup(func() { client.Close() })
	s.client = client
}

// each calls do for 0 to count, from several goroutines.
func (s *store) each(count int, do func(i int) error) {
	const workers = 32
	var all sync.WaitGroup
	for worker := range workers {
		all.Go(func() {
			for i := worker; i < count; i += workers {
				if err := do(i); err != nil {
					s.Error(err)
					return
				}
			}
		})
	}
	if all.Wait(); s.Failed() {
		s.FailNow()
	}
}

func (s *store) putKeys(count int, options ...clientv3.OpOption) {
	var puts []clientv3.Op
	for i := range count {
		puts = append(puts, clientv3.OpPut(s.key(i), s.value(i), options...))
	}
	for ops := range slices.Chunk(puts, min(500, 1+1_000_000/(s.shape.keyBytes+s.shape.valueBytes))) {
		s.check(s.client.Txn(s.ctx).Then(ops...).Commit())
	}
}

func fillKeys(s *store)    { s.putKeys(s.n) }
func fillWatched(s *store) { s.putKeys(s.n * keysPerWatcher) }
func fillFixed(s *store)   { s.putKeys(2000) }
func fillLease(s *store)   { s.putKeys(s.n, clientv3.WithLease(s.lease)) }

// fillScattered writes each key twice, in another order than that of the keys. The restart leaves the values in files.
func fillScattered(s *store) {
	for range 2 {
		s.each(s.n, func(i int) error { _, err := s.client.Put(s.ctx, s.key(i*7919%s.n), s.value(i)); return err })
	}
	restart(s)
}

func fillRevisions(s *store) {
	s.each(s.n, func(i int) error { _, err := s.client.Put(s.ctx, s.key(0), s.value(i)); return err })
}

func fillTombstones(s *store) {
	s.putKeys(s.n)
	s.check(s.client.Delete(s.ctx, s.key(1), clientv3.WithRange(s.key(s.n-10))))
}

func fillLeases(s *store) {
	s.each(s.n, func(i int) error {
		lease, err := s.client.Grant(s.ctx, 3600)
		if err == nil {
			_, err = s.client.Put(s.ctx, s.key(i), s.value(i), clientv3.WithLease(lease.ID))
		}
		return err
	})
}

// fillUsers adds n users with a role each, and a role for all with 3 n permissions.
func fillUsers(s *store) {
	fillFixed(s)
	s.check(s.client.RoleAdd(s.ctx, "all"))
	for i := range s.n {
		name := fmt.Sprint("user", i)
		s.check(s.client.RoleAdd(s.ctx, name))
		s.check(s.client.UserAdd(s.ctx, name, "x"))
		s.check(s.client.UserGrantRole(s.ctx, name, name))
		s.check(s.client.UserGrantRole(s.ctx, name, "all"))
	}
	for i := range 3 * s.n {
		s.check(s.client.RoleGrantPermission(s.ctx, "all", s.key(2*i), s.key(2*i+1), clientv3.PermissionType(clientv3.PermReadWrite)))
	}
	s.check(s.client.RoleGrantPermission(s.ctx, "user0", "/", "0", clientv3.PermissionType(clientv3.PermReadWrite)))
	s.EnableAuth(s.TB)
	s.connect("user0")
}

// fillMembers adds and removes n learners, which never start.
func fillMembers(s *store) {
	fillFixed(s)
	for range s.n {
		added, err := s.client.MemberAddAsLearner(s.ctx, []string{harness.FreeURL()})
		harness.Fatal(s.TB, err)
		s.check(s.client.MemberRemove(s.ctx, added.Member.ID))
	}
}

func watchKey(s *store, i int) (string, []clientv3.OpOption) { return s.key(i * keysPerWatcher), nil }

func watchOwnRange(s *store, i int) (string, []clientv3.OpOption) {
	return s.key(i * keysPerWatcher), []clientv3.OpOption{clientv3.WithRange(s.key((i + 1) * keysPerWatcher))}
}

func watchAllKeys(s *store, i int) (string, []clientv3.OpOption) {
	return prefix, []clientv3.OpOption{clientv3.WithRange(s.key(2000 + i))}
}
