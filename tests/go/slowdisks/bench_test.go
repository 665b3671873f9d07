package slowdisks

import (
	"flag"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"castd.test/conformance/harness"
	clientv3 "go.etcd.io/etcd/client/v3"
)

var window = flag.Duration("window", 12*time.Second, "how long the disks of a benchmark stay sick")

const (
	putsPerSecond = 200
	leaseCount    = 30
	leaseTTL      = 10
)

// BenchmarkSickDisks measures three members while some of their disks are slow or hung. The server may be etcd.
func BenchmarkSickDisks(b *testing.B) {
	b.Run("none", func(b *testing.B) { measure(b, "follower", 0) })
	for _, who := range []string{"follower", "leader", "all"} {
		b.Run(who+"-50ms", func(b *testing.B) { measure(b, who, 50*time.Millisecond) })
		b.Run(who+"-1300ms", func(b *testing.B) { measure(b, who, 1300*time.Millisecond) })
		b.Run(who+"-hung", func(b *testing.B) { measure(b, who, harness.Hung) })
	}
}

func measure(b *testing.B, who string, fsyncTime time.Duration) {
	c := start(b, 3)
	leader := c.Leader(b)
	followers := c.Followers(b)
	sick := c.Members
	observed := c.Members
	switch who {
	case "follower":
		sick = followers[:1]
		observed = []*harness.Server{leader, followers[1]}
	case "leader":
		sick = []*harness.Server{leader}
		observed = followers
	}
	firstTerm := term(b, leader)
	lostLeases := holdLeases(b, observed)
	stopWrites := startWrites(b, time.Second/putsPerSecond, c.Members...)
	time.Sleep(time.Second) // warm-up

	began := time.Now()
	harness.SetFsyncTime(fsyncTime, sick...)
	time.Sleep(*window)
	ended := time.Now()
	harness.SetFsyncTime(0, sick...)

	writes := stopWrites()
	b.ReportMetric(longestGap(writes, began, ended).Seconds()*1000, "gap-ms")
	writes = slices.DeleteFunc(writes, func(w write) bool { return w.sent.Before(began) || !slices.Contains(observed, w.member) })
	b.ReportMetric(p99(writes).Seconds()*1000, "p99-ms")
	b.ReportMetric(float64(term(b, observed[0])-firstTerm), "elections")
	b.ReportMetric(float64(lostLeases()), "lost-leases")
}

// holdLeases keeps leases alive at the members. lost counts the leases that the client has given up, or that have ended.
func holdLeases(b *testing.B, members []*harness.Server) (lost func() int) {
	var clients []*clientv3.Client
	for _, s := range members {
		clients = append(clients, s.SingleClient(b))
	}
	var ids [leaseCount]clientv3.LeaseID
	var isGivenUp [leaseCount]atomic.Bool
	for n := range leaseCount {
		client := clients[n%len(clients)]
		lease, err := client.Grant(b.Context(), leaseTTL)
		harness.Fatal(b, err)
		ids[n] = lease.ID
		renewals, err := client.KeepAlive(b.Context(), lease.ID)
		harness.Fatal(b, err)
		go func() {
			for range renewals {
			}
			isGivenUp[n].Store(true)
		}()
	}
	return func() (count int) {
		for n, id := range ids {
			left, err := clients[0].TimeToLive(ctx(b), id)
			harness.Fatal(b, err)
			if left.TTL < 0 || isGivenUp[n].Load() {
				count++
			}
		}
		return count
	}
}

// longestGap returns the longest time without a successful write.
func longestGap(writes []write, from, until time.Time) (longest time.Duration) {
	last := from
	for _, w := range writes {
		if w.err == nil && w.done.After(from) && w.done.Before(until) {
			longest = max(longest, w.done.Sub(last))
			last = w.done
		}
	}
	return max(longest, until.Sub(last))
}

// p99 counts a failed write with the request timeout.
func p99(writes []write) time.Duration {
	var latencies []time.Duration
	for _, w := range writes {
		if w.err == nil {
			latencies = append(latencies, w.done.Sub(w.sent))
		} else {
			latencies = append(latencies, requestTimeout)
		}
	}
	slices.Sort(latencies)
	return latencies[len(latencies)*99/100]
}
