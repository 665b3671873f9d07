package reconnects

import (
	"fmt"
	"io"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// measureBystander reports the latency of a client that makes 200 puts a second, and the duration of the work.
func measureBystander(b *testing.B, client *clientv3.Client, work func()) {
	put(b, client, "bystander", "v")
	var latencies []time.Duration
	var lock sync.Mutex
	var calls sync.WaitGroup
	done, began := make(chan struct{}), time.Now()
	calls.Go(func() {
		for pace := time.Tick(5 * time.Millisecond); ; {
			select {
			case <-done:
				return
			case sent := <-pace:
				calls.Go(func() {
					if _, err := client.Put(harness.Context(b, limit), "bystander", "v"); err != nil {
						b.Error(err)
					}
					lock.Lock()
					defer lock.Unlock()
					latencies = append(latencies, time.Since(sent))
				})
			}
		}
	})
	work()
	b.ReportMetric(time.Since(began).Seconds(), "s")
	close(done)
	calls.Wait()
	slices.Sort(latencies)
	b.ReportMetric(0, "ns/op")
	b.ReportMetric(latencies[len(latencies)*99/100].Seconds()*1000, "p99-ms")
}

// fill stores 400 MB in values of 4 kB.
func fill(b *testing.B, client *clientv3.Client) {
	value := strings.Repeat("v", 4000)
	for batch := range 1000 {
		var puts []clientv3.Op
		for n := range 100 {
			puts = append(puts, clientv3.OpPut(fmt.Sprint("key/", batch, "/", n), value))
		}
		_, err := client.Txn(harness.Context(b, limit)).Then(puts...).Commit()
		harness.Fatal(b, err)
	}
}

func loginStorm(b *testing.B) {
	const logins = 100
	s, ctx := harness.StartAlone(b, defaultCost), harness.Context(b, limit)
	auth := pb.NewAuthClient(s.Conn(b))
	for user := range logins {
		_, err := auth.UserAdd(ctx, &pb.AuthUserAddRequest{Name: fmt.Sprint(user), Password: fmt.Sprint(user)})
		harness.Fatal(b, err)
	}
	s.EnableAuth(b)
	measureBystander(b, s.ClientAs(b, "root"), func() {
		var storm sync.WaitGroup
		for user := range logins {
			storm.Go(func() {
				if _, err := auth.Authenticate(ctx, &pb.AuthenticateRequest{Name: fmt.Sprint(user), Password: fmt.Sprint(user)}); err != nil {
					b.Error(err)
				}
			})
		}
		storm.Wait()
	})
}

func backups(b *testing.B) {
	s := harness.StartAlone(b)
	client := s.Client(b)
	fill(b, client)
	measureBystander(b, s.Client(b), func() {
		for range 3 {
			backup, err := client.Snapshot(harness.Context(b, limit))
			harness.Fatal(b, err)
			_, err = io.Copy(io.Discard, backup)
			harness.Fatal(b, err)
		}
	})
}

func catchUp(b *testing.B) {
	c := harness.StartCluster(b, 3, "--snapshot-count=10", "--snapshot-catchup-entries=10")
	leader, lagging := c.Leader(b), c.Followers(b)[0]
	lagging.Stop(b)
	fill(b, leader.SingleClient(b))
	measureBystander(b, leader.SingleClient(b), func() { lagging.Restart(b) })
	harness.Equal(b, "a snapshot was sent", lagging.SnapshotsReceived(b) > 0, true)
}

// BenchmarkBystander measures how background work of CASTD_BIN, which may be etcd, delays a client. Use it with -benchtime 1x.
func BenchmarkBystander(b *testing.B) {
	b.Run("logins", loginStorm)
	b.Run("backups", backups)
	b.Run("snapshot", catchUp)
}
