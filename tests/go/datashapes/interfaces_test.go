package datashapes

import (
	"io"
	"net/http"
	"os"
	"os/exec"
	"strings"

	"castd.test/conformance/harness"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// runTool discards the tool's output, and counts its CPU time.
func (s *store) runTool(program string, args ...string) {
	command := exec.CommandContext(s.ctx, program, args...)
	if s.client.Username != "" {
		command.Env = append(os.Environ(), "ETCDCTL_USER="+s.client.Username+":"+s.client.Password)
	}
	harness.Fatal(s.TB, command.Run())
	s.toolCPU += command.ProcessState.UserTime() + command.ProcessState.SystemTime()
}

func (s *store) backupPath() string { return s.DataDir() + ".db" }

func listWithTool(format string) func(s *store) {
	return func(s *store) {
		s.runTool(s.ctl, "--endpoints", s.URL(), "--command-timeout=5m", "--write-out", format, "get", "--prefix", prefix)
	}
}

var crowdOperations = []operation{
	{"connect and watch", linear, func(s *store) {
		for range s.n {
			responses := s.SingleClient(s.TB).Watch(s.ctx, s.key(0), clientv3.WithCreatedNotify())
			<-responses
			s.crowd = append(s.crowd, responses)
		}
	}},
	{"event for each connection", linear, times(15, func(s *store) {
		s.check(s.client.Put(s.ctx, s.key(0), s.value(0)))
		for _, responses := range s.crowd {
			harness.Equal(s.TB, "events", len((<-responses).Events), 1)
		}
	})},
}

var v2Operations = []operation{
	{"fill", linear, func(s *store) {
		for i := range s.n {
			s.callV2(http.MethodPut, s.key(i), "value="+s.value(i))
		}
	}},
	{"get", constant, times(1000, func(s *store) { s.callV2(http.MethodGet, s.key(0), "") })},
	{"list", linear, times(20, func(s *store) { s.callV2(http.MethodGet, prefix+"?recursive=true", "") })},
}

func (s *store) callV2(method, path, form string) {
	request, err := http.NewRequestWithContext(s.ctx, method, s.URL()+"/v2/keys"+path, strings.NewReader(form))
	harness.Fatal(s.TB, err)
	request.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	reply, err := http.DefaultClient.Do(request)
	harness.Fatal(s.TB, err)
	defer reply.Body.Close()
	harness.Equal(s.TB, "class of the status", reply.StatusCode/100, 2)
	s.check(io.Copy(io.Discard, reply.Body))
}
