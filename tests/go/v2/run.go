package v2

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
)

// stepTimeout is longer than etcd waits for a leader: 5 s and two election timeouts.
const stepTimeout = 12 * time.Second

// comparedHeaders are the response headers that both servers must send alike.
var comparedHeaders = []string{
	"Allow", "Content-Type", "Location", "X-Content-Type-Options",
	"X-Etcd-Cluster-Id", "X-Etcd-Index", "X-Raft-Index", "X-Raft-Term",
}

// runner runs steps against one server.
type runner struct {
	server  *harness.Server
	etcdctl string
	client  *http.Client
	// variables are the values of $NAME.
	variables map[string]string
	// names are pairs of a text that only this server uses, such as an address or an ID,
	// and the name that replaces it in results.
	names []string
	// watches are the responses and commands that are still running.
	watches map[string]*watch
}

// watch is a response or the output of a command that grows while later steps run.
type watch struct {
	*bufio.Reader
	stop func()
}

func newRunner(t *testing.T, s *harness.Server, etcdctl string) *runner {
	t.Helper()
	client := *harness.CurrentSecurity().HTTPClient()
	client.CheckRedirect = func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
	status, err := s.Status()
	harness.Fatal(t, err)
	names := []string{fmt.Sprintf("%x", status.Header.ClusterId), "<cluster>"}
	for _, m := range s.AllMembers() {
		names = append(names, fmt.Sprintf("%x", m.ID(t)), "<member>", m.URL(), "<client URL>", m.PeerURL(), "<peer URL>")
	}
	return &runner{
		server: s, etcdctl: etcdctl, client: &client,
		variables: map[string]string{"MEMBER": fmt.Sprintf("%x", status.Header.MemberId), "PEER": s.PeerURL()},
		names:     names,
		watches:   map[string]*watch{},
	}
}

// runAll runs the steps and returns their results. A step that fails returns its error
// as text, because only the comparison shows whether the server is to blame.
func (r *runner) runAll(steps []step) []string {
	defer r.stopWatches()
	results := make([]string, len(steps))
	previous := ""
	for i, s := range steps {
		out, err := r.run(s, previous)
		if err != nil {
			out += failure + err.Error()
		}
		previous = out
		results[i] = out
	}
	for i := range results {
		results[i] = r.normalise(results[i])
	}
	return results
}

// failure starts the text of an error of the runner.
const failure = "error: "

func (r *runner) stopWatches() {
	for name, w := range r.watches {
		w.stop()
		delete(r.watches, name)
	}
}

func (r *runner) run(s step, previous string) (string, error) {
	text := r.expand(s.text)
	word, rest, _ := strings.Cut(text, " ")
	switch word {
	case "etcdctl":
		return r.command(strings.Fields(rest))
	case "watch":
		name, target, _ := strings.Cut(rest, " ")
		return r.startWatch(name, target)
	case "read":
		return r.read(strings.Fields(rest))
	case "until":
		return r.repeat(rest, s.headers)
	case "capture":
		return "", r.capture(rest, previous)
	default:
		return r.request(text, s.headers)
	}
}

// expand replaces $NAME by its value.
func (r *runner) expand(text string) string {
	for name, value := range r.variables {
		text = strings.ReplaceAll(text, "$"+name, value)
	}
	return text
}

// request sends a request and returns the formatted response.
func (r *runner) request(text string, headers []string) (string, error) {
	ctx, cancel := context.WithTimeout(context.Background(), stepTimeout)
	defer cancel()
	resp, err := r.send(ctx, text, headers)
	if err != nil {
		return "", err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	return formatHead(resp) + string(body), err
}

// send sends the request '[as USER:PASSWORD] METHOD PATH [BODY]'.
func (r *runner) send(ctx context.Context, text string, headers []string) (*http.Response, error) {
	credentials := ""
	if rest, found := strings.CutPrefix(text, "as "); found {
		credentials, text, _ = strings.Cut(rest, " ")
	}
	method, rest, _ := strings.Cut(text, " ")
	path, body, _ := strings.Cut(rest, " ")
	req, err := http.NewRequestWithContext(ctx, method, r.server.URL()+path, strings.NewReader(body))
	if err != nil {
		return nil, err
	}
	if user, password, found := strings.Cut(credentials, ":"); found {
		req.SetBasicAuth(user, password)
	}
	if strings.HasPrefix(body, "{") {
		req.Header.Set("Content-Type", "application/json")
	} else if body != "" {
		req.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	}
	for _, header := range headers {
		name, value, _ := strings.Cut(header, ": ")
		req.Header.Set(name, value)
	}
	return r.client.Do(req)
}

func formatHead(resp *http.Response) string {
	head := fmt.Sprintln(resp.StatusCode)
	for _, name := range comparedHeaders {
		if value := resp.Header.Get(name); value != "" {
			head += fmt.Sprintf("%s: %s\n", name, value)
		}
	}
	return head
}

// startWatch starts a GET, or an etcdctl command, that later steps read from. The headers
// of a response arrive when the server has registered the watch.
func (r *runner) startWatch(name, target string) (string, error) {
	ctx, cancel := context.WithTimeout(context.Background(), stepTimeout)
	if args, found := strings.CutPrefix(target, "etcdctl "); found {
		cmd := r.prepare(ctx, strings.Fields(args))
		stdout, err := cmd.StdoutPipe()
		if err == nil {
			err = cmd.Start()
		}
		if err != nil {
			cancel()
			return "", err
		}
		r.watches[name] = &watch{bufio.NewReader(stdout), func() { cancel(); _ = cmd.Wait() }}
		return "", nil
	}
	resp, err := r.send(ctx, "GET "+target, nil)
	if err != nil {
		cancel()
		return "", err
	}
	r.watches[name] = &watch{bufio.NewReader(resp.Body), func() { cancel(); _ = resp.Body.Close() }}
	return formatHead(resp), nil
}

// read reads lines of a watch: 'NAME N', or 'NAME' for all up to its end.
func (r *runner) read(args []string) (string, error) {
	w := r.watches[args[0]]
	if w == nil {
		return "", errors.New("no such watch")
	}
	if len(args) == 1 {
		text, err := io.ReadAll(w)
		return string(text), err
	}
	count, err := strconv.Atoi(args[1])
	text := ""
	for i := 0; i < count && err == nil; i++ {
		var line string
		line, err = w.ReadString('\n')
		text += line
	}
	return text, err
}

// repeat sends the request 'STATUS REQUEST' until the server responds with that status.
func (r *runner) repeat(text string, headers []string) (string, error) {
	status, request, _ := strings.Cut(text, " ")
	deadline := time.Now().Add(stepTimeout)
	for {
		out, err := r.request(request, headers)
		if err != nil || strings.HasPrefix(out, status+"\n") {
			return out, err
		}
		if time.Now().After(deadline) {
			return out, fmt.Errorf("no status %s within %s", status, stepTimeout)
		}
		time.Sleep(20 * time.Millisecond)
	}
}

// capture sets a variable to the ID that 'NAME REGEX' finds in the previous result.
func (r *runner) capture(text, previous string) error {
	name, pattern, _ := strings.Cut(text, " ")
	compiled, err := regexp.Compile(pattern)
	if err != nil {
		return err
	}
	found := compiled.FindStringSubmatch(previous)
	if found == nil {
		return fmt.Errorf("nothing matches %s", pattern)
	}
	r.variables[name] = found[1]
	r.names = append(r.names, found[1], "<"+name+">")
	return nil
}

// command runs etcdctl and returns its output and exit code.
func (r *runner) command(args []string) (string, error) {
	ctx, cancel := context.WithTimeout(context.Background(), stepTimeout)
	defer cancel()
	cmd := r.prepare(ctx, args)
	var stdout, stderr strings.Builder
	cmd.Stdout, cmd.Stderr = &stdout, &stderr
	err := cmd.Run()
	if exit := (*exec.ExitError)(nil); errors.As(err, &exit) {
		err = ctx.Err()
	}
	return fmt.Sprintf("exit %d\nstdout: %s\nstderr: %s", cmd.ProcessState.ExitCode(), &stdout, &stderr), err
}

func (r *runner) prepare(ctx context.Context, args []string) *exec.Cmd {
	// On a busy machine, hashing a password takes longer than the default of 2 s.
	timeouts := []string{"--timeout=" + stepTimeout.String(), "--total-timeout=" + stepTimeout.String()}
	cmd := exec.CommandContext(ctx, r.etcdctl, append(timeouts, args...)...)
	s := harness.CurrentSecurity()
	cmd.Env = []string{
		"ETCDCTL_API=2", "ETCDCTL_ENDPOINTS=" + r.server.URL(), "PATH=" + os.Getenv("PATH"),
		"ETCDCTL_CA_FILE=" + s.CAFile, "ETCDCTL_CERT_FILE=" + s.CertFile, "ETCDCTL_KEY_FILE=" + s.KeyFile,
	}
	return cmd
}

// index returns the server's index.
func (r *runner) index(t *testing.T) uint64 {
	t.Helper()
	out, err := r.request("HEAD /v2/keys/", nil)
	harness.Fatal(t, err)
	_, after, _ := strings.Cut(out, "X-Etcd-Index: ")
	line, _, _ := strings.Cut(after, "\n")
	index, err := strconv.ParseUint(line, 10, 64)
	if err != nil || index == 0 {
		t.Fatalf("%s does not tell its index: %s", r.server.URL(), out)
	}
	return index
}
