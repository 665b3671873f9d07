package badnetworks

import (
	"errors"
	"fmt"
	"maps"
	"math/rand"
	"slices"
	"sync"
	"testing"
	"time"

	"castd.test/conformance/harness"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	// renewalsObserved is the number of renewals that a lease must get after the last disturbance. The
	// client renews after a third of the TTL, so they take two TTLs.
	renewalsObserved = 6
	// slowWritesDuration is the time that a member needs to apply the burst of slow writes.
	slowWritesDuration = 12 * time.Second
	leaseTestTimeout   = 5 * time.Minute
)

// A leaseScenario disturbs a client that renews many leases on one stream. The first member leads at the start.
type leaseScenario struct {
	leases, revokedPercent int
	ttlSeconds             int64
	// member is the index of the member that the holders use.
	member int
	// roundTripMs applies between all members, once the leases are granted.
	roundTripMs int
	// proxyRoundTripMs is the distance between a gRPC proxy and the member, or zero without a proxy.
	proxyRoundTripMs int
	// hasElection moves the leadership to the second member.
	hasElection   bool
	hasSlowWrites bool
	// neighbours is the number of further clients with one lease each, beyond the first.
	neighbours int
	// isEtcdFirst makes the first member run etcd.
	isEtcdFirst bool
}

// fixedLeaseScenarios cover each dimension. etcd keeps all leases in them.
var fixedLeaseScenarios = map[string]leaseScenario{
	"live leases behind revoked leases":  {leases: 500, revokedPercent: 80, ttlSeconds: 10, roundTripMs: 40},
	"far proxy":                          {leases: 400, ttlSeconds: 10, proxyRoundTripMs: 40},
	"congested links":                    {leases: 1, ttlSeconds: 6, roundTripMs: 600},
	"thousands of leases":                {leases: 5000, ttlSeconds: 12, roundTripMs: 100},
	"many clients of a follower of etcd": {leases: 1, neighbours: 150, ttlSeconds: 6, member: 1, roundTripMs: 300, isEtcdFirst: true},
	"election seen from a follower":      {leases: 20, revokedPercent: 25, ttlSeconds: 10, member: 2, roundTripMs: 40, hasElection: true},
	"election behind slow writes":        {leases: 12, ttlSeconds: 5, hasElection: true, hasSlowWrites: true},
}

func drawLeaseScenario(random *rand.Rand) leaseScenario {
	return leaseScenario{
		leases:           harness.Pick(random, 1, 12, 100, 500, 2000, 5000),
		revokedPercent:   harness.Pick(random, 0, 10, 50, 80, 99),
		ttlSeconds:       harness.Pick[int64](random, 8, 10, 12),
		member:           harness.Pick(random, 0, 0, 1, 2),
		roundTripMs:      harness.Pick(random, 0, 2, 20, 100, 300, 600),
		proxyRoundTripMs: harness.Pick(random, 0, 0, 0, 2, 40, 200),
		hasElection:      random.Intn(3) == 0,
		hasSlowWrites:    random.Intn(5) == 0,
	}
}

// needsCPU tells whether the scenario must not run beside others. The Go client repeats unanswered keep-alives
// twice a second, so a starved member gets eight times the load.
func (s leaseScenario) needsCPU() bool { return s.hasSlowWrites || s.leases >= 2000 }

func pathWithRoundTrip(ms int) harness.Path {
	return harness.Path{Delay: time.Duration(ms) * time.Millisecond / 2}
}

// listLeases returns the leases that exist.
func listLeases(t *testing.T, operator *clientv3.Client) map[clientv3.LeaseID]bool {
	exists := map[clientv3.LeaseID]bool{}
	harness.Eventually(t, time.Minute, "the leases are listed", func() error {
		list, err := operator.Leases(harness.Context(t, 10*time.Second))
		if err != nil {
			return err
		}
		for _, lease := range list.Leases {
			exists[lease.ID] = true
		}
		return nil
	})
	return exists
}

// awaitEnd waits until none of the leases exists.
func awaitEnd(t *testing.T, operator *clientv3.Client, leases []*heldLease) {
	// etcd revokes only 16 expired leases in each round trip.
	limit := time.Minute + time.Duration(len(leases))*50*time.Millisecond
	harness.Eventually(t, limit, "abandoned leases end", func() error {
		exists := listLeases(t, operator)
		if slices.ContainsFunc(leases, func(lease *heldLease) bool { return exists[lease.id] }) {
			// A list of thousands of leases is costly.
			time.Sleep(500 * time.Millisecond)
			return fmt.Errorf("%d leases exist", len(exists))
		}
		return nil
	})
}

// prepareSlowWrites sizes a burst of transactions that takes slowWritesDuration on this machine. The
// function that it returns sends the burst, and does not wait for its end.
func prepareSlowWrites(t *testing.T, member *harness.Server) (startWrites func()) {
	const writeDuration, countMax = 100 * time.Millisecond, 200
	c, ctx := member.SingleClient(t), harness.Context(t, leaseTestTimeout)
	for first := 0; first < 30_000; first += 125 {
		var puts []clientv3.Op
		for i := range 125 {
			puts = append(puts, clientv3.OpPut(fmt.Sprint("many/", first+i), ""))
		}
		_, err := c.Txn(ctx).Then(puts...).Commit()
		harness.Fatal(t, err)
	}
	// Each comparison visits all keys.
	comparisons := []clientv3.Cmp{clientv3.Compare(clientv3.ModRevision("many/"), ">", 0).WithPrefix()}
	write := func() error {
		_, err := c.Txn(ctx).If(comparisons...).Then(clientv3.OpPut("slow", "")).Commit()
		return err
	}
	measure := func() time.Duration {
		var took [3]time.Duration
		for i := range took {
			began := time.Now()
			harness.Fatal(t, write())
			took[i] = time.Since(began)
		}
		slices.Sort(took[:])
		return took[1]
	}
	each := measure()
	for ; each < writeDuration && len(comparisons) < 128; each = measure() {
		comparisons = slices.Repeat(comparisons, 2)
	}
	count := min(countMax, 1+int(slowWritesDuration/each))
	t.Logf("%d writes of %s each", count, each)
	return func() {
		for range count {
			go func() { _ = write() }() // a write that times out is still applied
		}
		// An election then happens early in the burst. Answers cannot tell that time, as they come in batches.
		time.Sleep(time.Second)
	}
}

// startReaders makes linearizable reads until the test ends. They need the same confirmations as keep-alives.
func startReaders(t *testing.T, c *clientv3.Client) {
	for range 3 {
		go func() {
			for ticks := time.Tick(200 * time.Millisecond); t.Context().Err() == nil; <-ticks {
				_, _ = c.Get(t.Context(), "key") // fails during an election
			}
		}()
	}
}

// disturb delays the links, and returns when the writes, the election and the revocations are done.
func (s leaseScenario) disturb(t *testing.T, n *harness.Network, operator *clientv3.Client, startWrites func(), revoked []*heldLease) {
	for from := range n.Members {
		for to := range n.Members {
			n.SetPath(t, from, to, pathWithRoundTrip(s.roundTripMs))
		}
	}
	startWrites()
	if s.hasElection {
		n.MakeLeader(t, n.Members[1])
	}
	ctx := harness.Context(t, 2*time.Minute)
	forEach(revoked, func(lease *heldLease) {
		lease.isRevoked.Store(true)
		for ctx.Err() == nil {
			if _, err := operator.Revoke(ctx, lease.id); err == nil || errors.Is(err, rpctypes.ErrLeaseNotFound) {
				return
			}
		}
	})
	harness.Fatal(t, ctx.Err())
	for _, member := range n.Members {
		c := member.SingleClient(t)
		harness.Eventually(t, 2*time.Minute, member.Name+" has applied the writes", func() error {
			_, err := c.Get(ctx, "key")
			return err
		})
	}
}

// run counts the losses of each kind for the holder, and for neighbours that renew one lease each at the same
// endpoint. Except for the judge, it also checks that abandoned leases end, and renewed leases do not.
func (s leaseScenario) run(t *testing.T, seed int64, isJudge bool) (losses map[string]int) {
	n := start(t, seed, [3]bool{!isJudge && !s.isEtcdFirst, !isJudge, !isJudge})
	n.MakeLeader(t, n.Members[0])
	operator, endpoint := n.Members[0].SingleClient(t), n.Members[s.member]
	if s.proxyRoundTripMs > 0 {
		endpoint = n.StartGRPCProxy(t, s.member, pathWithRoundTrip(s.proxyRoundTripMs))
	}
	startWrites := func() {}
	if s.hasSlowWrites {
		startWrites = prepareSlowWrites(t, n.Members[0])
	}
	many := startHolder(t, operator, endpoint, s.leases, s.ttlSeconds)
	neighbour := startHolder(t, operator, endpoint, 1, s.ttlSeconds)
	others := []*holder{neighbour}
	for range s.neighbours {
		other := startHolder(t, operator, endpoint, 1, s.ttlSeconds)
		others, neighbour.leases = append(others, other), append(neighbour.leases, other.leases...)
	}
	leaving := startHolder(t, operator, endpoint, 1, s.ttlSeconds)
	awaitRenewals(t, slices.Concat(many.leases, neighbour.leases, leaving.leases), 1)
	startReaders(t, n.Members[s.member].SingleClient(t))

	revoked := s.leases * s.revokedPercent / 100
	s.disturb(t, n, operator, startWrites, many.leases[:revoked])
	// This lease must end while the other leases are renewed.
	leaving.stop()
	awaitRenewals(t, slices.Concat(many.leases[revoked:], neighbour.leases), renewalsObserved)

	exists, losses := listLeases(t, operator), map[string]int{}
	for name, leases := range map[string][]*heldLease{"holder": many.leases[revoked:], "neighbour": neighbour.leases} {
		var sent, endedEarly int64
		for _, lease := range leases {
			sent += lease.sent.Load()
			if !exists[lease.id] {
				losses["ended leases of the "+name]++
				if !lease.wasSentLate.Load() {
					endedEarly++
				}
			}
			// A new leader may answer nothing until it has applied the slow writes, which outlast the TTL.
			if lease.failures.Load() > 0 && !(s.hasElection && s.hasSlowWrites) {
				losses["leases that the "+name+" has given up"]++
			}
		}
		t.Logf("the %s has sent %d keep-alives for %d leases", name, sent, len(leases))
		if endedEarly > 0 && !isJudge {
			t.Errorf("%d leases of the %s have ended, although they were renewed in time", endedEarly, name)
		}
	}
	if !isJudge {
		awaitEnd(t, operator, leaving.leases)
		many.stop()
		for _, other := range others {
			other.stop()
		}
		awaitEnd(t, operator, slices.Concat(many.leases, neighbour.leases))
	}
	return losses
}

// check runs the scenario with castd. If castd loses a lease, three etcds judge whether it could be kept.
func (s leaseScenario) check(t *testing.T, seed int64) {
	t.Logf("%+v", s)
	var castd, etcd map[string]int
	if !t.Run("castd", func(t *testing.T) { castd = s.run(t, seed, false) }) || len(castd) == 0 {
		return
	}
	t.Logf("losses with castd: %v", castd)
	if !t.Run("etcd", func(t *testing.T) { etcd = s.run(t, seed, true) }) {
		return
	}
	t.Logf("losses with etcd: %v", etcd)
	for kind, count := range castd {
		if count > etcd[kind] {
			t.Errorf("%s: %d with castd, and only %d with etcd", kind, count, etcd[kind])
		}
	}
}

func TestGeneratedLeaseHoldersKeepTheLeasesThatEtcdKeeps(t *testing.T) {
	// The fixed scenarios run only beside the first seed.
	scenarios := maps.Clone(fixedLeaseScenarios)
	harness.EachSeed(t, harness.ShortOrFull(1, 8), func(t *testing.T, random *rand.Rand) {
		defer clear(scenarios)
		seed := random.Int63()
		scenarios["drawn"] = drawLeaseScenario(random)
		// These scenarios mostly wait, so they all run at once, whatever the flag -parallel says.
		var waiting sync.WaitGroup
		for name, s := range scenarios {
			if !s.needsCPU() {
				waiting.Go(func() { t.Run(name, func(t *testing.T) { s.check(t, seed) }) })
			}
		}
		waiting.Wait()
		for name, s := range scenarios {
			if s.needsCPU() {
				t.Run(name, func(t *testing.T) { s.check(t, seed) })
			}
		}
	})
}
