package kubernetes

import (
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"castd.test/conformance/harness"
)

const (
	shop    = "/api/v1/namespaces/shop/"
	widgets = "/apis/example.com/v1/namespaces/shop/widgets"
	parts   = shop + "configmaps?labelSelector=part"
	pods    = shop + "pods?labelSelector=app"
)

const shopObjects = `kubectl create namespace shop
kubectl create clusterrolebinding revoked --clusterrole cluster-admin --user former
kubectl create secret generic elsewhere --from-literal password=secret
kubectl -n shop create secret generic login --from-literal password=secret
kubectl -n shop create deployment web --image web --replicas 2
kubectl -n shop create service loadbalancer web --tcp 80
kubectl create --validate=false -f - <<END
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data, namespace: shop},
 spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}, volumeName: disk}}
---
{apiVersion: v1, kind: Service, metadata: {name: fixed, namespace: shop}, spec: {clusterIP: 10.96.0.77, ports: [{port: 80}]}}
---
{apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition, metadata: {name: widgets.example.com},
 spec: {group: example.com, scope: Namespaced, names: {plural: widgets, kind: Widget},
        versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]}}
END`

func part(name, owner string) string {
	return fmt.Sprintf(`{"metadata": {"name": %q, "labels": {"part": "yes"}, "ownerReferences": [%s]}}`, name, owner)
}

// fillShop creates 1,000 parts that widgets own. The first parts are older than their owners.
func (p *plane) fillShop() {
	p.run(shopObjects)
	p.waitFor(widgets)
	owners := make([]string, 10)
	for number := range owners {
		name := fmt.Sprint("adopted-", number)
		p.must("POST", shop+"configmaps", part(name, ""))
		widget := p.must("POST", widgets, `{"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"generateName": "w"}}`).Metadata
		owners[number] = fmt.Sprintf(`{"apiVersion": "example.com/v1", "kind": "Widget", "name": %q, "uid": %q}`, widget.Name, widget.UID)
		p.must("PUT", shop+"configmaps/"+name, part(name, owners[number]))
	}
	p.each(1000-len(owners), func(number int) error {
		_, err := p.call("POST", shop+"configmaps", part(fmt.Sprint("part-", number), owners[number%len(owners)]))
		return err
	})
	p.start(controllers)
	p.waitForCount(pods, 2)
}

// shopUIDs waits until the garbage collector has seen the shop's objects, and returns their names by UID.
func (p *plane) shopUIDs() map[string]string {
	p.waitFor(widgets)
	p.must("POST", shop+"configmaps", part("garbage", `{"apiVersion": "v1", "kind": "Secret", "name": "none", "uid": "none"}`))
	p.waitForCount(shop+"configmaps?fieldSelector=metadata.name=garbage", 0)
	names := map[string]string{}
	for _, path := range []string{parts, widgets, shop + "secrets", shop + "services", shop + "serviceaccounts", "/apis/apps/v1/namespaces/shop/replicasets"} {
		for _, item := range p.waitFor(path).Items {
			names[item.Metadata.UID] = item.Metadata.Name
		}
	}
	return names
}

func (p *plane) wantShop(when string, want map[string]string) {
	p.t.Helper()
	if got := p.shopUIDs(); !maps.Equal(got, want) {
		p.t.Fatalf("%s, the shop has %d objects, which are not the %d from before", when, len(got), len(want))
	}
}

// guide returns the commands of the manual, with these flags in place of its target.
func (p *plane) guide(target string) string {
	replacements := []string{"/var/lib/castd-archive", p.shell.Dir, "--kubernetes namespace/shop", target}
	return harness.Guide(p.t, "docs/KUBERNETES.md", "I deleted objects", replacements...)[1].Commands
}

func (p *plane) undoDeletedNamespace() {
	oldPod := p.must("GET", pods, "").Items[0].Metadata.UID
	p.run(`kubectl delete namespace shop --timeout 4m; kubectl delete clusterrolebinding revoked
kubectl create service clusterip rival --clusterip 10.96.0.77 --tcp 80`)
	revision := p.must("POST", "/api/v1/namespaces/default/configmaps", part("later", "")).Metadata.ResourceVersion
	p.shell.WaitFor(p.t, "castctl archive restore file://$PWD/main --output later.db --at "+revision)
	p.run("castctl compaction " + revision)
	harness.Matches(p.t, p.run(p.guide("--kubernetes namespace/shop")), `configmaps: 1001.*widgets.example.com: 10.*controller replaces them: 2`+
		`.*volume "disk".*"shop/web" needs a new load balancer.*10.96.0.77 .* "default/rival".*"shop/web" has NodePorts.*recreated: 10\d\d`)
	p.waitForCount(pods, 2)
	harness.Equal(p.t, "an old pod is back", strings.Contains(fmt.Sprint(p.must("GET", pods, "")), oldPod), false)
	harness.Equal(p.t, "the revoked binding", p.run("kubectl get clusterrolebinding revoked --ignore-not-found"), "")
	harness.Equal(p.t, "the secret", p.run("kubectl -n shop get secret login -o jsonpath={.data.password} | base64 -d"), "secret")
}

func (p *plane) restore() {
	backup := p.store.Members[0].Backup(p.t)
	p.run("kubectl -n shop delete secret login")
	for _, stop := range slices.Backward(p.stops) {
		stop()
	}
	p.store.Restore(p.t, backup, []string{harness.ToolPath("castutl")}, harness.BumpFlags...)
	p.store.StartAll(p.t)
	p.startAPIServer()
	p.start(controllers)
}

// The steps share one control plane, whose start takes longer than most of them.
func TestKubernetesSurvivesMovesFailuresAndMistakes(t *testing.T) {
	const forAll = "--watch-progress-for-all"
	store := harness.StartEtcds(t, "3.7", 3)
	p := startPlane(t, store)
	p.start("castctl archive run --flush-interval 500ms file://" + p.shell.Dir + "/main")
	p.fillShop()
	want := p.shopUIDs()
	harness.Equal(t, "objects", len(want), 1015)

	p.underWrites(func() {
		for _, s := range store.Members {
			s.SwapToCastd(t)
		}
	})
	p.underWrites(func() {
		for _, s := range store.Members {
			s.Stop(t)
			s.RestartWith(t, forAll)
		}
	})
	leader := store.Leader(t)
	p.underWrites(func() { leader.Kill(t) })
	leader.Restart(t)

	p.undoDeletedNamespace()
	p.wantShop("after the namespace's undelete", want)
	p.run("kubectl delete crd widgets.example.com")
	p.waitForCount(parts, 0)
	harness.Matches(t, p.run(p.guide("--kubernetes crd/widgets.example.com")), "recreated: 1011")
	p.wantShop("after the definition's undelete", want)

	p.underWrites(func() {
		rows := p.run("castctl top --count 1 --view clients | grep ' m1,m2,m3 .*@127.0.0.1.*/registry/'")
		harness.Equal(t, "the API server's rows: "+rows, strings.Count(rows, "\n"), 1)
	})

	p.underWrites(func() {
		for _, s := range store.Members {
			s.Stop(t)
			s.RestartWithout(t, forAll)
		}
	})
	p.restore()
	p.underWrites(func() {
		for _, s := range store.Members {
			s.SwapToEtcd(t, "3.7")
		}
	})
	p.wantShop("after the restore and the way back", want)
}

func TestAPIServerAcceptsTheChart(t *testing.T) {
	check, err := filepath.Abs("../../helm/check")
	harness.Fatal(t, err)
	startPlane(t, harness.StartCluster(t, 1)).run(check)
}
