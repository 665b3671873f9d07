package reconnects

import (
	"context"
	"flag"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

var fleetSize = flag.Int("clients", 5000, "the clients of BenchmarkRestart")

const (
	users       = 20
	leaseTTL    = 30 * time.Second
	restartTime = 120 * time.Second
	// defaultCost makes logins as slow as in production.
	defaultCost = "--bcrypt-cost=10"
)

// startWithUsers starts a member with TLS, and returns the settings of a client for each user.
func startWithUsers(t testing.TB, usesCertificates bool, flags ...string) (*harness.Server, []clientv3.Config) {
	authority, err := harness.NewAuthority(t.TempDir())
	harness.Fatal(t, err)
	pair, err := authority.Issue("server", nil)
	harness.Fatal(t, err)
	url := "https://" + harness.FreeAddr()
	flags = append(flags, "--listen-client-urls=http://$ADDR,"+url, "--cert-file="+pair.CertFile, "--key-file="+pair.KeyFile)
	if usesCertificates {
		flags = append(flags, "--client-cert-auth", "--trusted-ca-file="+authority.CAFile)
	}
	s := harness.StartAlone(t, flags...)
	admin, ctx, configs := s.Client(t), harness.Context(t, limit), make([]clientv3.Config, users)
	for i := range configs {
		name := fmt.Sprint("user", i)
		_, err = admin.UserAdd(ctx, name, "x")
		harness.Fatal(t, err)
		_, err = admin.UserGrantRole(ctx, name, "root")
		harness.Fatal(t, err)
		pair, err = authority.Issue(name, nil)
		harness.Fatal(t, err)
		configs[i] = clientv3.Config{Endpoints: []string{url}, Logger: zap.NewNop()}
		configs[i].TLS, err = authority.ClientConfig(pair)
		harness.Fatal(t, err)
		if !usesCertificates {
			configs[i].Username, configs[i].Password = name, "x"
		}
	}
	return s, configs
}

// A fleet counts what has happened to its clients.
type fleet struct {
	size                        int64
	served, ended, lost, renews atomic.Int64
	isRestarted                 atomic.Bool
}

// add starts a client with a watch and a lease.
func (f *fleet) add(ctx context.Context, config clientv3.Config) error {
	client, err := clientv3.New(config)
	if err != nil {
		return err
	}
	context.AfterFunc(ctx, func() { _ = client.Close() })
	events := client.Watch(ctx, "key", clientv3.WithRev(2))
	go func() {
		if len((<-events).Events) > 0 {
			f.served.Add(1)
		} else {
			f.ended.Add(1)
		}
	}()
	lease, err := client.Grant(ctx, int64(leaseTTL.Seconds()))
	if err != nil {
		return err
	}
	renewals, err := client.KeepAlive(ctx, lease.ID)
	if err != nil {
		return err
	}
	<-renewals
	go func() {
		for range renewals {
			if f.isRestarted.Load() {
				f.renews.Add(1)
				return
			}
		}
		f.lost.Add(1)
	}()
	return nil
}

// restartUnder kills and starts a member under a fleet. It returns when each watch has had an event or has ended, and each
// lease is renewed or lost, or else after restartTime. The duration is the time until the watches were done.
func restartUnder(t testing.TB, size int, usesCertificates bool, flags ...string) (*harness.Server, *fleet, time.Duration) {
	s, configs := startWithUsers(t, usesCertificates, flags...)
	f, ctx := &fleet{size: int64(size)}, harness.Context(t, 2*limit)
	// The clients start before auth is enabled. Their first logins would take etcd a quarter of an hour.
	var starting sync.WaitGroup
	for user, config := range configs {
		starting.Go(func() {
			for number := user; number < size; number += users {
				if err := f.add(ctx, config); err != nil {
					t.Error(err)
					return
				}
			}
		})
	}
	starting.Wait()
	s.EnableAuth(t)
	writer := s.ClientAs(t, "root")
	s.Kill(t)
	began := time.Now()
	s.Launch(t)
	go func() {
		for err := harness.ErrNotYet; err != nil && ctx.Err() == nil && time.Since(began) < restartTime; {
			_, err = writer.Put(ctx, "key", "v")
		}
	}()
	var took time.Duration
	for range time.Tick(100 * time.Millisecond) {
		f.isRestarted.Store(true)
		isWatching := f.served.Load()+f.ended.Load() < f.size
		if isWatching {
			took = time.Since(began)
		}
		if time.Since(began) > restartTime || !isWatching && f.renews.Load()+f.lost.Load() == f.size {
			break
		}
	}
	return s, f, took
}

func TestFleetKeepsItsWatchesAndLeasesAcrossARestart(t *testing.T) {
	_, f, _ := restartUnder(t, 700, false, "--cores=4", "--bcrypt-cost=8")
	harness.Equal(t, "watches with the event", f.served.Load(), f.size)
	harness.Equal(t, "renewed leases", f.renews.Load(), f.size)
}

func TestRefusedLoginDoesNotEndAWatch(t *testing.T) {
	s, ctx := harness.StartAlone(t, defaultCost), harness.Context(t, limit)
	s.EnableAuth(t)
	guessing, stop := context.WithCancel(ctx)
	auth, failures := pb.NewAuthClient(s.Conn(t)), make(chan error, 1000)
	for guess := range cap(failures) {
		go func() {
			_, err := auth.Authenticate(guessing, &pb.AuthenticateRequest{Name: "root", Password: fmt.Sprint(guess)})
			failures <- err
		}()
	}
	var refusal error
	for n := 0; n < cap(failures) && status.Code(refusal) != codes.Unavailable; n++ {
		refusal = <-failures
	}
	stop()
	harness.WantError(t, refusal, codes.Unavailable, "castd: too many requests wait for a login")
	harness.Eventually(t, limit, "the guesses have left the queue", func() error {
		_, err := auth.Authenticate(ctx, &pb.AuthenticateRequest{Name: "root", Password: "x"})
		return err
	})

	// The watch gets that answer more often than the client repeats a call.
	var refusals atomic.Int64
	refuse := func(ctx context.Context, method string, request, reply any, conn *grpc.ClientConn, call grpc.UnaryInvoker, options ...grpc.CallOption) error {
		if refusals.Add(-1) >= 0 {
			return refusal
		}
		return call(ctx, method, request, reply, conn, options...)
	}
	client, err := clientv3.New(clientv3.Config{Endpoints: []string{s.Addr}, Username: "root", Password: "x", Logger: zap.NewNop(),
		MaxUnaryRetries: 2, DialOptions: []grpc.DialOption{grpc.WithChainUnaryInterceptor(refuse)}})
	harness.Fatal(t, err)
	defer client.Close()
	revision := put(t, client, "key", "v")
	refusals.Store(10)
	harness.Equal(t, "events", len((<-client.Watch(ctx, "key", clientv3.WithRev(revision))).Events), 1)
	harness.Equal(t, "all refusals are used", refusals.Load() < 0, true)
}

func TestProxiesRaiseTheirLimitOfOpenFiles(t *testing.T) {
	s := harness.StartAlone(t)
	for _, command := range []string{"gateway", "grpc-proxy"} {
		shell, address := harness.NewShell(t), harness.FreeAddr()
		shell.Start(t, fmt.Sprintf("ulimit -Sn 100; ulimit -Hn 1000; exec etcd %s start --endpoints %s --listen-addr %s", command, s.Addr, address))
		shell.WaitFor(t, "castctl get key --endpoints "+address)
		shell.Run(t, fmt.Sprintf("grep -E 'open files +1000 ' /proc/%d/limits", shell.Started.Pid))
	}
}

// BenchmarkRestart measures a member of CASTD_BIN, which may be etcd. Use it with -benchtime 1x.
func BenchmarkRestart(b *testing.B) {
	for _, proof := range []string{"passwords", "certificates"} {
		b.Run(proof, func(b *testing.B) {
			s, f, took := restartUnder(b, *fleetSize, proof == "certificates", defaultCost)
			b.ReportMetric(0, "ns/op")
			b.ReportMetric(took.Seconds(), "s")
			b.ReportMetric(float64(f.served.Load()), "served")
			b.ReportMetric(float64(f.ended.Load()), "ended-watches")
			b.ReportMetric(float64(f.size-f.renews.Load()), "lost-leases")
			b.ReportMetric(s.CPU(b).Seconds(), "CPU-s")
			b.ReportMetric(float64(s.PeakMemory(b)>>20), "peak-RSS-MiB")
		})
	}
}
