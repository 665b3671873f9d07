package cluster

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// expiryMargin is how long after its TTL a lease may expire: a new leader extends every
// lease by an election timeout, and the machine may be slow.
const expiryMargin = 15 * time.Second

func leases(t testing.TB, s *harness.Server) pb.LeaseClient { return pb.NewLeaseClient(s.Conn(t)) }

func grant(ctx context.Context, t testing.TB, s *harness.Server, id, ttl int64, key string) {
	t.Helper()
	_, err := leases(t, s).LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: id, TTL: ttl})
	harness.Fatal(t, err)
	_, err = kv(t, s).Put(ctx, &pb.PutRequest{Key: []byte(key), Value: []byte("v"), Lease: id})
	harness.Fatal(t, err)
}

func timeToLive(ctx context.Context, t testing.TB, s *harness.Server, id int64) *pb.LeaseTimeToLiveResponse {
	t.Helper()
	resp, err := leases(t, s).LeaseTimeToLive(ctx, &pb.LeaseTimeToLiveRequest{ID: id, Keys: true})
	harness.Fatal(t, err)
	return resp
}

func keyExists(ctx context.Context, t testing.TB, c *clientv3.Client, key string) bool {
	t.Helper()
	found := false
	harness.Eventually(t, settle, "a read succeeds", func() error {
		call, cancel := context.WithTimeout(ctx, 3*time.Second)
		defer cancel()
		resp, err := c.Get(call, key)
		if err == nil {
			found = resp.Count > 0
		}
		return err
	})
	return found
}

// Every member serves all lease requests; followers forward them to the leader.
func TestEveryMemberServesLeaseRequests(t *testing.T) {
	t.Parallel()
	c, ctx := startThree(t)
	for i, s := range c.Members {
		id := int64(100 + i)
		grant(ctx, t, s, id, 300, fmt.Sprint("k", i))
		for _, other := range c.Members {
			getAll(ctx, t, other, false) // waits until the grant is applied
			ttl := timeToLive(ctx, t, other, id)
			harness.Equal(t, "granted", ttl.GrantedTTL, 300)
			harness.Equal(t, "keys", fmt.Sprintf("%s", ttl.Keys), fmt.Sprintf("[k%d]", i))
			if ttl.TTL < 280 || ttl.TTL > 300 {
				t.Errorf("remaining: %d", ttl.TTL)
			}
			harness.Equal(t, "renewed", renew(ctx, t, other, id), 300)
			list, err := leases(t, other).LeaseLeases(ctx, &pb.LeaseLeasesRequest{})
			harness.Fatal(t, err)
			harness.Equal(t, "leases", len(list.Leases), i+1)
		}
	}
	harness.Equal(t, "renewed TTL of an unknown lease", renew(ctx, t, c.Followers(t)[0], 999), 0)
	harness.Equal(t, "remaining TTL of an unknown lease", timeToLive(ctx, t, c.Followers(t)[0], 999).TTL, -1)
	for i := range c.Members {
		_, err := leases(t, c.Members[(i+1)%3]).LeaseRevoke(ctx, &pb.LeaseRevokeRequest{ID: int64(100 + i)})
		harness.Fatal(t, err)
	}
	for _, s := range c.Members {
		harness.Equal(t, "keys left", len(getAll(ctx, t, s, false).Kvs), 0)
	}
	wantSameHash(ctx, t, c.Members)
}

// renew renews a lease once, with its own stream, and returns the TTL of the response.
func renew(ctx context.Context, t testing.TB, s *harness.Server, id int64) int64 {
	t.Helper()
	own, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := leases(t, s).LeaseKeepAlive(own)
	harness.Fatal(t, err)
	harness.Fatal(t, stream.Send(&pb.LeaseKeepAliveRequest{ID: id}))
	resp, err := stream.Recv()
	harness.Fatal(t, err)
	harness.Equal(t, "id", resp.ID, id)
	return resp.TTL
}

// A lease that is renewed through a follower outlives its TTL. Another one expires on
// every member.
func TestKeepAliveThroughFollowerRenewsLease(t *testing.T) {
	t.Parallel()
	c, ctx := startThree(t)
	follower := c.Followers(t)[0]
	const ttl = 5
	client := follower.SingleClient(t)
	grant(ctx, t, follower, 1, ttl, "kept")
	replies, err := client.KeepAlive(ctx, 1)
	harness.Fatal(t, err)
	go func() {
		for range replies { // until the client closes
		}
	}()
	grant(ctx, t, follower, 2, ttl, "left")
	harness.Eventually(t, ttl*time.Second+expiryMargin, "the other lease expires on all members", func() error {
		for _, s := range c.Members {
			if resp := getAll(ctx, t, s, true); len(resp.Kvs) != 1 {
				return fmt.Errorf("%s has %s", s.Name, harness.FormatKeys(resp.Kvs))
			}
		}
		return nil
	})
	harness.Equal(t, "remaining keys", harness.FormatKeys(getAll(ctx, t, c.Members[0], false).Kvs), "kept")
	wantSameHash(ctx, t, c.Members)
}

// After the leader is killed, no lease expires early, renewed leases stay, and the
// others expire.
func TestLeasesSurviveLeaderChange(t *testing.T) {
	t.Parallel()
	c, ctx := startThree(t)
	client := c.Client(t)
	const ttl = 6
	kept, err := client.Grant(ctx, ttl)
	harness.Fatal(t, err)
	_, err = client.Put(ctx, "kept", "v", clientv3.WithLease(kept.ID))
	harness.Fatal(t, err)
	replies, err := client.KeepAlive(ctx, kept.ID)
	harness.Fatal(t, err)
	<-replies
	before := time.Now()
	grant(ctx, t, c.Members[0], 2, ttl, "left")
	grant(ctx, t, c.Members[0], 3, 3600, "long")

	leader := c.Leader(t)
	leader.Kill(t)
	harness.Eventually(t, ttl*time.Second+expiryMargin, "the lease without renewals expires", func() error {
		if keyExists(ctx, t, client, "left") {
			return harness.ErrNotYet
		}
		return nil
	})
	if took := time.Since(before); took < ttl*time.Second {
		t.Errorf("a lease of %d s expired after %s", ttl, took)
	}
	harness.Equal(t, "kept", keyExists(ctx, t, client, "kept"), true)
	harness.Equal(t, "long", keyExists(ctx, t, client, "long"), true)
	if left := timeToLive(ctx, t, c.Running()[0], 3); left.TTL < 3000 || left.GrantedTTL != 3600 {
		t.Errorf("the long lease: %v", left)
	}
	// The keep-alive stream continues with renewals by the new leader.
	for range 3 {
		if reply, open := <-replies; !open || reply.TTL != ttl {
			t.Fatalf("keep-alive: %v", reply)
		}
	}
	leader.Restart(t)
	wantSameHash(ctx, t, c.Members)
}

// Leases that expire together are revoked at the same revisions on every member.
func TestManyLeasesExpireOnAllMembers(t *testing.T) {
	t.Parallel()
	c, ctx := startThree(t)
	const many, ttl = 100, 4 // long enough to put all keys before the first lease expires
	for i := range int64(many) {
		grant(ctx, t, c.Members[i%3], 1000+i, ttl, fmt.Sprintf("k%03d", i))
	}
	harness.Eventually(t, ttl*time.Second+2*expiryMargin, "all leases expire on all members", func() error {
		left := make([]int, len(c.Members))
		for i, s := range c.Members {
			left[i] = len(getAll(ctx, t, s, true).Kvs)
		}
		if slices.Max(left) > 0 {
			return fmt.Errorf("left: %v", left)
		}
		return nil
	})
	list, err := leases(t, c.Members[0]).LeaseLeases(ctx, &pb.LeaseLeasesRequest{})
	harness.Fatal(t, err)
	harness.Equal(t, "leases left", len(list.Leases), 0)
	wantSameHash(ctx, t, c.Members)
}

// etcd elects a leader after an election timeout or more, and then adds another one to each lease.
func TestLeaseOutlivesAKilledLeaderByTwoElectionTimeouts(t *testing.T) {
	t.Parallel()
	const ttl, election = 5 * time.Second, 2 * time.Second
	c, ctx := startThree(t, fmt.Sprint("--election-timeout=", election.Milliseconds()))
	leader, client := c.Leader(t), c.Followers(t)[0].SingleClient(t)
	grant(ctx, t, leader, 1, int64(ttl.Seconds()), "held")
	killed := time.Now()
	leader.Kill(t)
	harness.Eventually(t, settle, "the lease ends", func() error {
		if keyExists(ctx, t, client, "held") {
			return harness.ErrNotYet
		}
		return nil
	})
	// The election timeout began with the last heartbeat.
	if lived := time.Since(killed); lived < ttl+2*election-200*time.Millisecond {
		t.Errorf("the lease ended %v after its leader", lived)
	}
}
