package diagnostics

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"castd.test/conformance/harness"
	collector "go.opentelemetry.io/proto/otlp/collector/trace/v1"
	trace "go.opentelemetry.io/proto/otlp/trace/v1"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
)

// receiver is the OTLP service of a collector.
type receiver struct {
	collector.UnimplementedTraceServiceServer
	lock     sync.Mutex
	resource string
	spans    []*trace.Span
}

func (r *receiver) Export(_ context.Context, request *collector.ExportTraceServiceRequest) (*collector.ExportTraceServiceResponse, error) {
	r.lock.Lock()
	defer r.lock.Unlock()
	for _, resource := range request.ResourceSpans {
		r.resource = resource.Resource.String()
		for _, scope := range resource.ScopeSpans {
			r.spans = append(r.spans, scope.Spans...)
		}
	}
	return &collector.ExportTraceServiceResponse{}, nil
}

// children returns the spans below this one, in the order of their starts.
func (r *receiver) children(id string) []*trace.Span {
	r.lock.Lock()
	defer r.lock.Unlock()
	found := slices.DeleteFunc(slices.Clone(r.spans), func(span *trace.Span) bool { return fmt.Sprintf("%x", span.ParentSpanId) != id })
	slices.SortStableFunc(found, func(a, b *trace.Span) int { return int(a.StartTimeUnixNano - b.StartTimeUnixNano) })
	return found
}

func startReceiver(t *testing.T, network, address string) *receiver {
	listener, err := net.Listen(network, address)
	harness.Fatal(t, err)
	r, server := &receiver{}, grpc.NewServer()
	collector.RegisterTraceServiceServer(server, r)
	go func() { _ = server.Serve(listener) }()
	t.Cleanup(server.Stop)
	return r
}

func startTraced(t *testing.T, address string, flags ...string) *harness.Server {
	return harness.StartAlone(t, append(flags, "--enable-distributed-tracing", "--distributed-tracing-address="+address)...)
}

func TestSpansOfStagesContinueTheTraceOfTheClient(t *testing.T) {
	t.Parallel()
	const traceID = "0af7651916cd43dd8448eb211c80319c"
	address := harness.FreeAddr()
	r := startReceiver(t, "tcp", address)
	s := startTraced(t, address, "--distributed-tracing-service-name=store", "--distributed-tracing-instance-id=first")
	client := s.Client(t)
	below := func(span, sampled string) context.Context {
		return metadata.AppendToOutgoingContext(ctx(t), "traceparent", "00-"+traceID+"-"+span+"-"+sampled)
	}
	_, err := client.Put(below("00000000000000aa", "01"), "k", "hidden")
	harness.Fatal(t, err)
	for span, sampled := range map[string]string{"00000000000000bb": "01", "00000000000000cc": "00"} {
		_, err = client.Get(below(span, sampled), "k")
		harness.Fatal(t, err)
	}
	for parent, want := range map[string]string{
		"00000000000000aa": "etcdserverpb.KV/Put: admission, raft and fsync, apply, handler, send",
		"00000000000000bb": "etcdserverpb.KV/Range: admission, read index, read, handler, send",
	} {
		harness.Eventually(t, limit, want, func() error {
			if len(r.children(parent)) == 0 {
				return harness.ErrNotYet
			}
			return nil
		})
		call := r.children(parent)[0]
		var stages []string
		for _, stage := range r.children(fmt.Sprintf("%x", call.SpanId)) {
			stages = append(stages, stage.Name)
			harness.Equal(t, "inside the call", stage.StartTimeUnixNano >= call.StartTimeUnixNano && stage.EndTimeUnixNano <= call.EndTimeUnixNano, true)
		}
		harness.Equal(t, "spans", call.Name+": "+strings.Join(stages, ", "), want)
		harness.Equal(t, "trace", fmt.Sprintf("%x", call.TraceId), traceID)
		harness.Equal(t, "a value", strings.Contains(call.String(), "hidden"), false)
	}
	s.Stop(t)
	harness.Equal(t, "spans that are not sampled", len(r.children("00000000000000cc"))+len(r.children("")), 0)
	harness.Fatal(t, matches(r.resource, `"store"`, `"first"`))
}

func TestMemberServesWhileItsCollectorIsDown(t *testing.T) {
	t.Parallel()
	address := harness.FreeAddr()
	s := startTraced(t, address, "--distributed-tracing-sampling-rate=1000000")
	client := s.Client(t)
	repeat(t, time.Millisecond, func(ctx context.Context) {
		if _, err := client.Get(ctx, "k"); err != nil && ctx.Err() == nil {
			t.Error(err)
		}
	})
	logLines(t, s, "failed to send traces; dropping them", "")
	r := startReceiver(t, "tcp", address)
	harness.Eventually(t, limit, "spans arrive", func() error { return matches(fmt.Sprint(len(r.children(""))), "^[1-9]") })
}

func TestSamplingRateIsCheckedAsInEtcd(t *testing.T) {
	t.Parallel()
	for _, rate := range []string{"-1", "1000001"} {
		for _, path := range []string{harness.Etcd(t, "3.7"), harness.ToolPath("castd")} {
			_, err := harness.TryStart(t, path, "--enable-distributed-tracing", "--distributed-tracing-sampling-rate="+rate,
				"--distributed-tracing-address="+harness.FreeAddr())
			harness.Fatal(t, matches(fmt.Sprint(err), `sampling.rate`))
		}
	}
}

func TestCollectorIsAGRPCTargetAndTheGatewayTakesATraceparent(t *testing.T) {
	t.Parallel()
	// t.TempDir is too long for the address of a socket.
	dir, err := os.MkdirTemp("", "traces-")
	harness.Fatal(t, err)
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	for scheme, address := range map[string]string{
		"dns:///": harness.FreeAddr(), "passthrough:///": harness.FreeAddr(),
		"unix://": filepath.Join(dir, "collector"), "unix-abstract:": "@" + dir,
	} {
		t.Run(strings.Trim(scheme, ":/"), func(t *testing.T) {
			t.Parallel()
			r := startReceiver(t, map[bool]string{true: "unix", false: "tcp"}[strings.HasPrefix(scheme, "unix")], address)
			s := startTraced(t, scheme+strings.TrimPrefix(address, "@"))
			request, err := http.NewRequestWithContext(ctx(t), "POST", s.URL()+"/v3/kv/put", strings.NewReader(`{"key":"YQ=="}`))
			harness.Fatal(t, err)
			request.Header.Set("traceparent", "00-0af7651916cd43dd8448eb211c80319c-00000000000000aa-01")
			response, err := http.DefaultClient.Do(request)
			harness.Fatal(t, err)
			response.Body.Close()
			harness.Eventually(t, limit, "the span", func() error { return matches(fmt.Sprint(r.children("00000000000000aa")), "KV/Put") })
		})
	}
}
