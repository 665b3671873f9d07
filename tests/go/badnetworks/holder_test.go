package badnetworks

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
)

// firstAnswerTimeout is how long a Go client with a dial timeout of 5 s waits for a lease's first renewal.
const firstAnswerTimeout = 6 * time.Second

// A heldLease is renewed by the Go client.
type heldLease struct {
	id       clientv3.LeaseID
	renewals atomic.Int64
	// failures counts how often the client has given the lease up: it has learned that the lease has ended,
	// or has got no answer within the TTL.
	failures  atomic.Int64
	isRevoked atomic.Bool
	ttl       time.Duration
	// sent counts the keep-alives. The client repeats an unanswered keep-alive twice a second.
	sent atomic.Int64
	// lastSent is the time of the last keep-alive, or of the request for the grant.
	lastSent atomic.Pointer[time.Time]
	// wasSentLate tells that a keep-alive had less than a quarter of the TTL left to reach the leader.
	wasSentLate atomic.Bool
}

func (l *heldLease) recordSend() {
	now := time.Now()
	if now.Sub(*l.lastSent.Swap(&now)) > l.ttl*3/4 {
		l.wasSentLate.Store(true)
	}
	l.sent.Add(1)
}

// renew starts again after each failure, until the lease is revoked or the client is closed.
func (l *heldLease) renew(c *clientv3.Client) {
	for c.Ctx().Err() == nil && !l.isRevoked.Load() {
		answers, err := c.KeepAlive(context.Background(), l.id)
		if err == nil {
			for range answers {
				l.renewals.Add(1)
			}
		}
		l.failures.Add(1)
	}
}

func (l *heldLease) attempts() int64 { return l.renewals.Load() + l.failures.Load() }

// A holder renews leases on its own connection.
type holder struct {
	client     *clientv3.Client
	leases     []*heldLease
	leasesByID sync.Map
}

// forEach calls work for all leases, with few enough calls in progress that no server refuses them.
func forEach(leases []*heldLease, work func(*heldLease)) {
	slots := make(chan struct{}, 500)
	var all sync.WaitGroup
	for _, lease := range leases {
		slots <- struct{}{}
		all.Go(func() { work(lease); <-slots })
	}
	all.Wait()
}

// startHolder grants leases with the operator's client, and renews them at the endpoint.
func startHolder(t *testing.T, operator *clientv3.Client, endpoint *harness.Server, count int, ttlSeconds int64) *holder {
	h, ctx := &holder{client: endpoint.SingleClient(t)}, harness.Context(t, leaseTestTimeout)
	ttl := time.Duration(ttlSeconds) * time.Second
	recorded := recordedClient{clientv3.RetryLeaseClient(h.client), h}
	h.client.Lease = clientv3.NewLeaseFromLeaseClient(recorded, h.client, firstAnswerTimeout)
	for range count {
		h.leases = append(h.leases, &heldLease{ttl: ttl})
	}
	forEach(h.leases, func(lease *heldLease) {
		now := time.Now()
		lease.lastSent.Store(&now)
		granted, err := operator.Grant(ctx, ttlSeconds)
		if err != nil {
			t.Errorf("grant: %v", err)
			return
		}
		lease.id = granted.ID
		h.leasesByID.Store(lease.id, lease)
		go lease.renew(h.client)
	})
	if t.Failed() {
		t.FailNow()
	}
	return h
}

// awaitRenewals waits until each lease has had that many more renewals or failures.
func awaitRenewals(t *testing.T, leases []*heldLease, count int64) {
	before := make([]int64, len(leases))
	for i, lease := range leases {
		before[i] = lease.attempts()
	}
	harness.Eventually(t, leaseTestTimeout, "the leases are renewed or given up", func() error {
		for i, lease := range leases {
			if lease.attempts() < before[i]+count {
				return harness.ErrNotYet
			}
		}
		return nil
	})
}

// stop closes the holder's connection, and so abandons its leases.
func (h *holder) stop() { _ = h.client.Close() }

// A recordedClient tells the leases of a holder when their keep-alives are sent.
type recordedClient struct {
	pb.LeaseClient
	holder *holder
}

func (c recordedClient) LeaseKeepAlive(ctx context.Context, options ...grpc.CallOption) (pb.Lease_LeaseKeepAliveClient, error) {
	stream, err := c.LeaseClient.LeaseKeepAlive(ctx, options...)
	return recordedStream{stream, c.holder}, err
}

type recordedStream struct {
	pb.Lease_LeaseKeepAliveClient
	holder *holder
}

func (s recordedStream) Send(request *pb.LeaseKeepAliveRequest) error {
	lease, _ := s.holder.leasesByID.Load(clientv3.LeaseID(request.ID))
	lease.(*heldLease).recordSend()
	return s.Lease_LeaseKeepAliveClient.Send(request)
}
