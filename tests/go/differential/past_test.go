package differential

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	// ours stands for castd among the releases.
	ours     = "castd"
	patience = time.Minute
)

// history is a cluster of three members to which generated events happen.
type history struct {
	*harness.Cluster
	generator
	t *testing.T
	// releases has the program of each member, such as 3.6 or 3.5.21.
	releases map[*harness.Server]string
	// version is the cluster version.
	version       string
	snapshotCount int
	// learner is the id of a learner that never starts, or 0.
	learner uint64
}

func (h *history) flags(release string) []string {
	flags := []string{fmt.Sprint("--max-request-bytes=", requestBytes), fmt.Sprint("--snapshot-count=", h.snapshotCount),
		"--strict-reconfig-check=false", "--heartbeat-interval=50"}
	switch {
	case release == "3.5":
		flags = append(flags, "--experimental-snapshot-catchup-entries=5")
	case release >= "3.6":
		flags = append(flags, "--snapshot-catchup-entries=5")
	}
	if release < "3.6" || release == ours && h.version < "3.6" {
		flags = append(flags, "--enable-v2")
	}
	return flags
}

// use sets the program for the next start of a member.
func (h *history) use(s *harness.Server, release string) {
	h.releases[s] = release
	s.SetFlags(h.flags(release)...)
	if release == ours {
		s.UseBinary(harness.Binary())
	} else {
		s.UseBinary(harness.Etcd(h.t, release))
	}
}

// replace restarts each member that runs etcd with this release.
func (h *history) replace(release string) {
	// A snapshot must cover what newer releases replay differently: 3.7 panics at entries of 3.5, 3.6 refuses
	// v2 keys that are deleted later, and the update of a learner keeps its flag.
	if h.snapshotCount > 10 {
		h.removeLearners()
	}
	h.write()
	for _, s := range h.Members {
		if h.releases[s] != ours {
			s.Stop(h.t)
			h.use(s, release)
			s.Restart(h.t)
		}
	}
}

// removeLearners removes the members that never start, because they prevent a change of the version.
func (h *history) removeLearners() {
	h.admin("the removal", func(ctx context.Context, c *clientv3.Client) error {
		list, err := c.MemberList(ctx)
		for i := 0; err == nil && i < len(list.Members); i++ {
			if list.Members[i].Name == "" {
				_, err = c.MemberRemove(ctx, list.Members[i].ID)
			}
		}
		return err
	})
}

func (h *history) waitForVersion(version string) {
	h.version = version
	h.WaitForVersion(h.t, version)
}

// admin repeats a request at the leader until it succeeds.
func (h *history) admin(what string, request func(context.Context, *clientv3.Client) error) {
	h.t.Helper()
	harness.Eventually(h.t, patience, what, func() error {
		c := h.Leader(h.t).SingleClient(h.t)
		defer c.Close()
		return request(harness.Context(h.t, 10*time.Second), c)
	})
}

// write makes requests that all versions apply alike.
func (h *history) write() {
	h.admin("writes", func(ctx context.Context, c *clientv3.Client) error {
		lease, err := c.Grant(ctx, 3600)
		for count := 20 + h.Intn(20); count > 0 && err == nil; count-- {
			key, value := fmt.Sprint("past/", h.Intn(20)), strings.Repeat("v", mostly(h.generator, 4, 10, 4500, 64<<10))
			_, err = c.Do(ctx, harness.Pick(h.Rand, clientv3.OpPut(key, value), clientv3.OpPut(key, value, clientv3.WithLease(lease.ID)), clientv3.OpDelete(key)))
		}
		return err
	})
}

// compact compacts at a put, at a deletion, or when no key is left.
func (h *history) compact() {
	h.admin("a compaction", func(ctx context.Context, c *clientv3.Client) error {
		_, err := c.Put(ctx, "past/last", "")
		deleted, other := c.Delete(ctx, harness.Pick(h.Rand, "none", "past/last", ""), clientv3.WithPrefix())
		if err = errors.Join(err, other); err == nil {
			_, err = c.Compact(ctx, deleted.Header.Revision, clientv3.WithCompactPhysical())
		}
		return err
	})
}

func (h *history) restore() {
	if h.version == "3.4" {
		return
	}
	h.Restore(h.t, h.Members[0].Backup(h.t), []string{harness.Etcdutl(h.t)}, mostly(h.generator, 4, harness.BumpFlags, nil)...)
	h.StartAll(h.t)
	h.waitForVersion(h.version)
}

// grow adds a learner with this release, and promotes it.
func (h *history) grow(release string) {
	s := h.Join(h.t)
	h.use(s, release)
	var id uint64
	h.admin("the addition", func(ctx context.Context, c *clientv3.Client) error {
		added, err := c.MemberAddAsLearner(ctx, []string{s.PeerURL()})
		if err == nil {
			id = added.Member.ID
		}
		return err
	})
	// The new member compares its flags with the list of any other member.
	h.WaitHealthy(h.t)
	s.Launch(h.t)
	h.admin("the promotion", func(ctx context.Context, c *clientv3.Client) error { _, err := c.MemberPromote(ctx, id); return err })
	s.WaitReady(h.t)
}

func (h *history) replaceMember() {
	gone := h.Followers(h.t)[0]
	id := gone.ID(h.t)
	gone.Stop(h.t)
	h.Forget(gone)
	h.admin("the removal", func(ctx context.Context, c *clientv3.Client) error { _, err := c.MemberRemove(ctx, id); return err })
	h.grow(h.releases[gone])
}

func (h *history) forceNewCluster() {
	first := h.Members[0]
	for _, s := range h.Members {
		s.Stop(h.t)
	}
	h.Members = h.Members[:1]
	first.RestartWith(h.t, "--force-new-cluster")
	h.use(first, h.releases[first])
	h.grow(h.releases[first])
	h.grow(h.releases[first])
}

// fallBehind makes a member catch up, by a snapshot if the log is short.
func (h *history) fallBehind() {
	s := harness.Pick(h.Rand, h.Members...)
	s.Stop(h.t)
	h.write()
	h.write()
	s.Restart(h.t)
}

func (h *history) v2(method, path, body string) {
	harness.Eventually(h.t, patience, method+" "+path, func() error {
		reply, err := h.Leader(h.t).Request(method, "/v2/"+path, body)
		if reply.Code >= 500 {
			return fmt.Errorf("%v", reply)
		}
		return err
	})
}

// useV2 leaves what etcd 3.6 accepts: the directories of deleted users and roles.
func (h *history) useV2() {
	if h.version >= "3.6" {
		return
	}
	h.v2("PUT", "auth/users/old", `{"user":"old","password":"x"}`)
	h.v2("PUT", "auth/roles/old", `{"role":"old"}`)
	h.v2("PUT", "keys/old/key?value=1", "")
	h.v2("PUT", "keys/old?dir=true&prevExist=false&ttl=900", "")
	for _, path := range []string{"auth/users/old", "auth/roles/old", "keys/old?recursive=true"} {
		h.v2("DELETE", path, "")
	}
}

func (h *history) raiseAndDisarm() {
	kind := harness.Pick(h.Rand, pb.AlarmType_NOSPACE, pb.AlarmType_CORRUPT)
	for _, action := range []pb.AlarmRequest_AlarmAction{pb.AlarmRequest_ACTIVATE, pb.AlarmRequest_DEACTIVATE} {
		h.admin("an alarm", func(ctx context.Context, c *clientv3.Client) error {
			_, err := pb.NewMaintenanceClient(c.ActiveConnection()).Alarm(ctx, &pb.AlarmRequest{Action: action, MemberID: 7, Alarm: kind})
			return err
		})
	}
}

// updateLearner leaves a learner whose flag older releases clear.
func (h *history) updateLearner() {
	h.admin("the addition", func(ctx context.Context, c *clientv3.Client) error {
		added, err := c.MemberAddAsLearner(ctx, []string{harness.FreeURL()})
		if err == nil {
			h.learner = added.Member.ID
		}
		return err
	})
	h.admin("the update", func(ctx context.Context, c *clientv3.Client) error {
		_, err := c.MemberUpdate(ctx, h.learner, []string{harness.FreeURL()})
		return err
	})
	// castd would keep the flag if it applied the update itself.
	for _, s := range h.Members {
		h.admin("a read", func(ctx context.Context, _ *clientv3.Client) error {
			_, err := s.SingleClient(h.t).Get(ctx, "key")
			return err
		})
	}
	harness.Pick(h.Rand, h.write, func() {})()
}

// happen runs an event, and logs its name.
func (h *history) happen(name string, event func()) {
	h.t.Log(name)
	event()
	h.WaitHealthy(h.t)
}

func (h *history) someEvents(count int) {
	events := []struct {
		name string
		run  func()
	}{
		{"compaction", h.compact}, {"restore", h.restore}, {"restore", h.restore}, {"replaced member", h.replaceMember},
		{"forced new cluster", h.forceNewCluster}, {"lagging member", h.fallBehind}, {"v2", h.useV2}, {"alarm", h.raiseAndDisarm},
	}
	for range count {
		h.write()
		event := harness.Pick(h.Rand, events...)
		h.happen(event.name, event.run)
	}
}

// newHistory returns a cluster of this release of etcd with a generated past.
func newHistory(t *testing.T, g generator, release string) *history {
	h := &history{generator: g, t: t, releases: map[*harness.Server]string{}, snapshotCount: harness.Pick(g.Rand, 10, 10, 100_000)}
	minors := []string{"3.4", "3.5", "3.6", "3.7"}
	last := slices.Index(minors, harness.Minor(release))
	path := append(slices.Clone(minors[max(last-g.Intn(3), 0):last]), release)
	if release == "3.5" && g.oneIn(2) {
		path = slices.Insert(path, len(path)-1, "3.5.21")
	}
	if path[0] < "3.6" && release >= "3.6" {
		h.snapshotCount = 10
	}
	h.Cluster = harness.PrepareCluster(t, 3)
	for _, s := range h.Members {
		h.use(s, path[0])
	}
	h.StartAll(t)
	for i, step := range path {
		h.happen("etcd "+step, func() {
			if i > 0 {
				h.replace(step)
			}
			h.waitForVersion(harness.Minor(step))
		})
		// The cluster version does not change while a member is missing, and some events add a learner.
		if h.learner == 0 {
			h.someEvents(1 + g.Intn(2))
		}
		if h.learner == 0 && harness.Minor(step) == minors[last] && g.oneIn(2) {
			h.happen("updated learner", h.updateLearner)
		}
	}
	return h
}
