package loadtest

import (
	"fmt"
	"math/rand"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"castd.test/conformance/harness"
)

// scene is a server behind a link, and a run that reaches its metrics directly.
type scene struct {
	t      *testing.T
	server *harness.Server
	link   *harness.Proxy
	// The keys of the workload, and the length of a fault.
	calls, watched string
	fault          time.Duration
}

func (s *scene) start(endpoint, keys string) *process {
	command := "run --duration 6s --json --endpoints " + endpoint + " --metrics-urls " + s.server.URL()
	return start(s.t, nil, command, profile(s.t, `name = "a", keys = 5, `+keys))
}

// during runs a workload, and has a fault from its first second on.
func (s *scene) during(keys string, begin, end func(*process)) *process {
	run := s.start(s.link.Addr, keys).measured(1)
	begin(run)
	time.Sleep(s.fault)
	end(run)
	return run
}

// delayed returns an address at which the responses of methods with this prefix take longer.
func (s *scene) delayed(prefix string, delay time.Duration) string {
	return startRelay(s.t, s.server, func(method string, response proto.Message) proto.Message {
		if strings.HasPrefix(method, prefix) {
			time.Sleep(delay)
		}
		return response
	})
}

const paced = `, rate = 30, clients = 256, thresholds = { p99 = "1s" }`

// What each scenario causes, and what the report has to say: the limit, and the kinds of outages and violations.
var scenarios = map[string]struct {
	cause                func(s *scene) *process
	limit, events, words string
}{
	"nothing": {
		cause: func(s *scene) *process { return s.start(s.link.Addr, s.watched+paced) },
		words: "all thresholds hold",
	},
	"delay that no measurement locates": {
		cause: func(s *scene) *process {
			return s.start(s.delayed(pb.KV_Put_FullMethodName, 1200*time.Millisecond), `kind = "put"`+paced)
		},
		limit: "unknown", words: "cause unknown",
	},
	"slow disk": {
		cause: func(s *scene) *process {
			s.server = harness.StartAlone(s.t)
			s.server.DelayFsyncs(s.t, 900*time.Millisecond)
			return s.start(s.server.URL(), `kind = "put"`+paced)
		},
		limit: "server", words: "this cluster does not carry",
	},
	"stall of the server": {
		cause: func(s *scene) *process {
			return s.during(s.calls+paced, func(*process) { s.server.Pause(s.t) }, func(*process) { s.server.Resume(s.t) })
		},
		limit: "server", events: "stall", words: "stalled for",
	},
	"stall of the server in a closed loop": {
		cause: func(s *scene) *process {
			return s.during(`kind = "locks", clients = 1, hold = "10ms"`, func(*process) { s.server.Pause(s.t) }, func(*process) { s.server.Resume(s.t) })
		},
		limit: "server", events: "stall", words: "stalled for",
	},
	"restart of the server": {
		cause: func(s *scene) *process {
			run := s.start(s.server.URL(), s.watched+`, rate = 30, thresholds = { errors = 1 }`).measured(2)
			s.server.Kill(s.t)
			s.server.Restart(s.t)
			return run
		},
		events: "restart", words: "restarted",
	},
	"event dropped by the server": {
		cause: func(s *scene) *process {
			var events atomic.Int64
			return s.start(startRelay(s.t, s.server, func(method string, response proto.Message) proto.Message {
				watch := new(pb.WatchResponse)
				if method == pb.Watch_Watch_FullMethodName && convert(response, watch) && len(watch.Events) > 0 && events.Add(1) == 20 {
					return nil
				}
				return response
			}), s.watched+paced)
		},
		events: "events missing", words: "watch guarantees are violated",
	},
	"delay of the link": {
		cause: func(s *scene) *process {
			return s.start(s.delayed("/", 400*time.Millisecond), s.calls+`, rate = 30, thresholds = { p50 = "300ms" }`)
		},
		limit: "link", words: "the link is too slow",
	},
	"stall of the link": {
		cause: func(s *scene) *process {
			return s.during(s.calls+paced, func(*process) { s.link.Stall() }, func(*process) { s.link.Resume() })
		},
		limit: "link", events: "link_stall", words: "the link to",
	},
	"cut of the link": {
		cause: func(s *scene) *process {
			return s.during(s.watched+", rate = 30", func(*process) { s.link.Block() }, func(*process) { s.link.Resume() })
		},
		events: "link_cut", words: "was cut",
	},
	"stall of the generator": {
		cause: func(s *scene) *process {
			signal := func(it syscall.Signal) func(*process) { return func(run *process) { _ = run.Process.Signal(it) } }
			return s.during(s.watched+paced, signal(syscall.SIGSTOP), signal(syscall.SIGCONT))
		},
		limit: "generator", events: "generator_pause", words: "the generator",
	},
	"too few clients": {
		cause: func(s *scene) *process {
			return s.start(s.delayed("/", 200*time.Millisecond), s.calls+", rate = 30, clients = 2")
		},
		limit: "clients", words: "too few clients",
	},
}

// Not parallel to other tests, whose load would be a further cause.
func TestVerdictNamesTheCauseAndNoOther(t *testing.T) {
	harness.EachSeed(t, 1, func(t *testing.T, random *rand.Rand) {
		seed := random.Int63()
		for name, scenario := range scenarios {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				random := rand.New(rand.NewSource(seed + int64(len(name))))
				server := harness.Pick(random, harness.StartAlone, harness.StartReference)(t)
				s := &scene{
					t: t, server: server, link: harness.StartProxy(t, server),
					calls:   harness.Pick(random, `kind = "get"`, `kind = "count"`, `kind = "put"`),
					watched: harness.Pick(random, `kind = "watch"`, `kind = "put"`, `kind = "txn"`) + ", watchers = 5",
					fault:   time.Duration(2500+random.Intn(1000)) * time.Millisecond,
				}
				status := 1
				if name == "nothing" {
					status = 0
				}
				result := decode[report](scenario.cause(s), status)
				t.Logf("%s; %s; %+v", s.calls, s.watched, result.Verdict)
				harness.Equal(t, "limit", result.Verdict.LimitedBy, scenario.limit)
				harness.Equal(t, "outages and violations", result.events(), scenario.events)
				contains(t, result.Verdict.Summary, scenario.words)
			})
		}
	})
}

func (r report) events() string {
	var kinds []string
	for _, outage := range r.Outages {
		kinds = append(kinds, outage.Kind)
	}
	for _, workload := range r.Workloads {
		for kind := range workload.Violations {
			kinds = append(kinds, kind)
		}
	}
	return strings.Join(kinds, ", ")
}

func TestSearchAddsClientsUnlessTheProfileFixesThem(t *testing.T) {
	t.Parallel()
	// A call occupies its client for 2 s, so the 64 clients of the default carry a scale of 32.
	held := profile(t, `name = "a", kind = "locks", rate = "scale", keys = 100000, hold = "2s"`)
	run := start(t, variables(harness.StartAlone(t)), "run --find-limit --scale 50 --duration 2s --json", held)
	harness.Eventually(t, patience, "a run that passes", func() error {
		if text := run.stderr(); !strings.Contains(text, "PASS: all thresholds hold with 50 units") {
			return fmt.Errorf("so far: %s", text)
		}
		return nil
	})
	run.interrupt().exit(1)
}

func endpoints(c *harness.Cluster) string {
	var urls []string
	for _, s := range c.Members {
		urls = append(urls, s.URL())
	}
	return strings.Join(urls, ",")
}

func TestCallsGoToAllMembersEvenly(t *testing.T) {
	t.Parallel()
	c := harness.StartCluster(t, 3)
	const counts = `grpc_server_started_total{grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"}`
	for _, load := range []string{"--rate 60 --clients 512", "--clients 1", "--clients 4 --connections 1"} {
		start(t, nil, "put --total 30 --endpoints "+endpoints(c)+" "+load).exit(0)
	}
	for _, s := range c.Members {
		if puts := s.Metric(t, counts); puts < 26 || puts > 34 {
			t.Errorf("%s got %v of 90 puts", s.Name, puts)
		}
	}
	start(t, nil, "run --duration 3s --endpoints", endpoints(c), profile(t, `name = "a", kind = "leases", rate = 2, clients = 1, keys = 1`)).exit(0)
	for _, s := range c.Members {
		const renewals = `grpc_server_msg_received_total{grpc_method="LeaseKeepAlive",grpc_service="etcdserverpb.Lease",grpc_type="bidi_stream"}`
		harness.Equal(t, "renewals at "+s.Name, s.Metric(t, renewals) > 0, true)
	}
}

func TestMemberThatIsDownFailsTheRunUnlessClientsFailOver(t *testing.T) {
	c := harness.StartCluster(t, 3)
	down := c.Followers(t)[0]
	path := profile(t, `name = "reads", kind = "get", rate = 50, keys = 5, thresholds = { errors = 0 } },
		{ name = "leases", kind = "leases", rate = 50, keys = 100, thresholds = { errors = 0 } },
		{ name = "writes", kind = "watch", rate = 50, watchers = 6, thresholds = { errors = "20%" }`)
	command := "run --duration 5s --json --endpoints " + endpoints(c)
	staying, moving := start(t, nil, command, "--prefix=a/", path), start(t, nil, command, "--prefix=b/", "--failover", path)
	staying.measured(1)
	moving.measured(1)
	down.Kill(t)
	for status, run := range []*process{moving, staying} {
		result := decode[report](run, status)
		harness.Equal(t, "outages and violations", result.events(), "down")
		contains(t, result.Verdict.Summary+strings.Join(result.Verdict.Findings, ""), down.URL()+" was down")
	}
}
