// Package kubernetes runs a real API server and controller manager on a cluster.
package kubernetes

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"castd.test/conformance/harness"
)

const (
	limit   = 4 * time.Minute
	workers = 8
)

func TestMain(m *testing.M) { harness.Main(m) }

// A plane is a control plane, and a shell with kubectl and castctl.
type plane struct {
	t     testing.TB
	store *harness.Cluster
	shell *harness.Shell
	url   string
	http  *http.Client
	stops []func()
}

const configuration = `
echo "{apiVersion: v1, kind: Config, current-context: c, contexts: [{name: c, context: {cluster: c, user: c}}],
  clusters: [{name: c, cluster: {server: 'https://$API', certificate-authority: $PKI/ca.pem}}],
  users: [{name: c, user: {client-certificate: $PKI/api.pem, client-key: $PKI/api-key.pem}}]}" | sed '1i---' >"$KUBECONFIG"
echo "{apiVersion: apiserver.config.k8s.io/v1, kind: EncryptionConfiguration,
  resources: [{resources: [secrets], providers: [{aescbc: {keys: [{name: one, secret: '$(head -c32 /dev/urandom | base64)'}]}}]}]}" |
  sed '1i---' >"$PKI/encryption"`

const apiServer = `kube-apiserver --etcd-servers "$ETCDCTL_ENDPOINTS" --etcd-cafile "$ETCDCTL_CACERT" --etcd-certfile "$ETCDCTL_CERT" \
  --etcd-keyfile "$ETCDCTL_KEY" --bind-address 127.0.0.1 --advertise-address 127.0.0.1 --secure-port "${API#*:}" --endpoint-reconciler-type none \
  --tls-cert-file "$PKI/api.pem" --tls-private-key-file "$PKI/api-key.pem" --client-ca-file "$PKI/ca.pem" --service-cluster-ip-range 10.96.0.0/16 \
  --service-account-issuer "https://$API" --service-account-{key,signing-key}-file="$PKI/api-key.pem" --encryption-provider-config "$PKI/encryption"`

const controllers = `kube-controller-manager --kubeconfig "$KUBECONFIG" --secure-port 0 --leader-elect=false --kube-api-qps 1000 --kube-api-burst 1000 \
  --controllers garbagecollector,namespace,serviceaccount,deployment,replicaset,pvc-protection,root-ca-cert-publisher`

func startPlane(t testing.TB, store *harness.Cluster) *plane {
	programs, dir, address := os.Getenv("CASTD_KUBERNETES"), t.TempDir(), harness.FreeAddr()
	if programs == "" {
		programs = harness.Reference(t, "kubernetes/bin")
	}
	authority, err := harness.NewAuthority(dir)
	harness.Fatal(t, err)
	pair, err := authority.Issue("api", nil)
	harness.Fatal(t, err)
	tls, err := authority.ClientConfig(pair)
	harness.Fatal(t, err)
	p := &plane{t: t, store: store, url: "https://" + address,
		http:  &http.Client{Transport: &http.Transport{TLSClientConfig: tls, ForceAttemptHTTP2: true}, Timeout: limit},
		shell: store.Shell(t, "API="+address, "PKI="+dir, "HOME="+dir, "KUBECONFIG="+dir+"/config", "CASTD_KUBERNETES="+programs)}
	path := &p.shell.Env[len(p.shell.Env)-1]
	*path = strings.Replace(*path, "PATH=", "PATH="+programs+":", 1)
	p.run(configuration)
	p.startAPIServer()
	return p
}

func (p *plane) startAPIServer() {
	p.start(apiServer)
	p.waitFor("/readyz")
	p.waitFor("/api/v1/namespaces/default")
}

func (p *plane) start(command string) (stop func()) {
	shell := &harness.Shell{Dir: p.t.TempDir(), Env: p.shell.Env, Limit: time.Hour}
	wait := shell.Start(p.t, "exec "+command)
	// After SIGTERM, an API server waits a minute for its watches.
	stop = func() { _ = shell.Started.Kill(); wait() }
	p.stops = append(p.stops, stop)
	p.t.Cleanup(stop)
	return stop
}

func (p *plane) run(script string) string {
	p.t.Helper()
	return p.shell.Run(p.t, script).Stdout
}

type object struct {
	Metadata struct{ Name, UID, ResourceVersion string }
	Items    []object
}

func (p *plane) call(method, path, body string) (result object, err error) {
	request, err := http.NewRequest(method, p.url+path, strings.NewReader(body))
	if err != nil {
		return result, err
	}
	response, err := p.http.Do(request)
	if err != nil {
		return result, err
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	switch {
	case err != nil || response.StatusCode >= http.StatusMultipleChoices:
		return result, fmt.Errorf("%s %s: %s: %s %v", method, path, response.Status, text, err)
	case response.Header.Get("Content-Type") == "application/json":
		err = json.Unmarshal(text, &result)
	}
	return result, err
}

func (p *plane) must(method, path, body string) object {
	p.t.Helper()
	result, err := p.call(method, path, body)
	harness.Fatal(p.t, err)
	return result
}

func (p *plane) waitFor(path string) (found object) {
	p.t.Helper()
	harness.Eventually(p.t, limit, path, func() (err error) { found, err = p.call("GET", path, ""); return err })
	return found
}

func (p *plane) waitForCount(path string, count int) {
	p.t.Helper()
	harness.Eventually(p.t, limit, path, func() error {
		list, err := p.call("GET", fmt.Sprint(path, "&limit=", count+1), "")
		if err == nil && len(list.Items) != count {
			return fmt.Errorf("%d objects instead of %d", len(list.Items), count)
		}
		return err
	})
}

// each does the numbered work on several goroutines.
func (p *plane) each(count int, work func(number int) error) {
	p.t.Helper()
	var all sync.WaitGroup
	failures := make([]error, workers)
	for worker := range workers {
		all.Go(func() {
			for number := worker; number < count && failures[worker] == nil; number += workers {
				failures[worker] = work(number)
			}
		})
	}
	all.Wait()
	harness.Fatal(p.t, errors.Join(failures...))
}

// underWrites creates objects before, during and after a change of the store. A watcher from before the change must see
// each acknowledged object. Returns the time of the slowest call.
func (p *plane) underWrites(change func()) (slowest time.Duration) {
	const path = "/api/v1/namespaces/default/configmaps"
	watch, err := p.http.Get(p.url + path + "?watch=1&resourceVersion=" + p.waitFor(path).Metadata.ResourceVersion)
	harness.Fatal(p.t, err)
	defer watch.Body.Close()
	var writers sync.WaitGroup
	var lock sync.Mutex
	var written atomic.Int64
	var isOver atomic.Bool
	defer isOver.Store(true)
	unseen := map[string]bool{}
	for range workers {
		writers.Go(func() {
			for pace := time.Tick(200 * time.Millisecond); !isOver.Load(); <-pace {
				began := time.Now()
				created, err := p.call("POST", path, `{"metadata": {"generateName": "write-"}}`)
				lock.Lock()
				if slowest = max(slowest, time.Since(began)); err == nil {
					unseen[created.Metadata.UID] = true
					written.Add(1)
				}
				lock.Unlock()
			}
		})
	}
	for _, step := range []func(){change, func() { isOver.Store(true) }} {
		wanted := written.Load() + 2*workers
		harness.Eventually(p.t, limit, "writes succeed", func() error {
			if written.Load() < wanted {
				return harness.ErrNotYet
			}
			return nil
		})
		step()
	}
	writers.Wait()
	for events := json.NewDecoder(watch.Body); len(unseen) > 0; {
		var event struct{ Object object }
		harness.Fatal(p.t, events.Decode(&event))
		delete(unseen, event.Object.Metadata.UID)
	}
	return slowest
}
