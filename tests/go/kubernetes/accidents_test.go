package kubernetes

import (
	"fmt"
	"regexp"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
)

// Each accident has a namespace of its own, with these objects. The volume's directory stands for its data.
const workload = `kubectl create namespace $NS
kubectl -n $NS create secret generic by-hand --from-literal password=secret
kubectl -n $NS create deployment web --image web
mkdir $PWD/$NS; echo orders >$PWD/$NS/table
kubectl -n $NS create --validate=false -f - <<END
---
{apiVersion: v1, kind: PersistentVolume, metadata: {name: $NS}, spec: {accessModes: [ReadWriteOnce], capacity: {storage: 1Gi},
 storageClassName: '', persistentVolumeReclaimPolicy: $POLICY, hostPath: {path: $PWD/$NS}}}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data},
 spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}, storageClassName: '', volumeName: $NS}}
END
kubectl -n $NS wait --for jsonpath={.status.phase}=Bound pvc/data --timeout 4m
kubectl -n $NS wait --for create serviceaccount/default --timeout 4m
kubectl -n $NS wait --for jsonpath={.status.replicas}=1 deployment/web --timeout 4m
`

// aliveObjects prints the UID of each object that is not marked for deletion, and the phase of the claim.
const aliveObjects = `kubectl -n $NS get secrets,deployments,replicasets,pvc,configmaps -o jsonpath=\
'{range .items[*]}{.metadata.name} {.metadata.uid} {.metadata.deletionTimestamp} {.status.phase}{"\n"}{end}' | grep -v kube-root-ca
kubectl get namespace $NS -o jsonpath={.status.phase}; cat $NS/table`

const withVolumes = controllers + ",persistentvolume-binder,pv-protection"

type accident struct {
	namespace, policy string
	// prepare adds to the workload, and happen runs while the controllers do.
	prepare, happen string
	// target has the flags of the undelete. If needsMoment is set, the command first has to list the bursts.
	target      string
	needsMoment bool
	// check runs when the controllers have run again.
	check string
}

var accidents = []accident{{
	namespace: "terminating", policy: "Delete",
	prepare: `kubectl -n $NS run db --image db --overrides '{"spec": {"nodeName": "none", "terminationGracePeriodSeconds": 1800,
  "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]}}'`,
	// Older namespace controllers delete the claim without waiting for the Pod.
	happen: `kubectl delete namespace $NS --wait=false
kubectl -n $NS wait --for jsonpath={.metadata.deletionTimestamp} pod/db --timeout 4m
kubectl -n $NS delete pvc data --wait=false`,
	target: "--kubernetes namespace/$NS",
}, {
	namespace: "helm", policy: "Retain",
	prepare: `mkdir -p chart/templates; printf 'apiVersion: v2\nname: app\nversion: 1.0.0\n' >chart/Chart.yaml
kubectl create configmap app --from-literal a=b --dry-run=client -o yaml >chart/templates/config.yaml
kubectl create deployment app --image app --dry-run=client -o yaml >chart/templates/deployment.yaml
helm -n $NS install app ./chart; kubectl -n $NS wait --for jsonpath={.status.replicas}=1 deployment/app --timeout 4m`,
	happen: `helm -n $NS uninstall app; kubectl -n $NS wait --for delete replicasets --selector app=app --timeout 4m`,
	target: "--kubernetes namespace/$NS", needsMoment: true,
	check: `helm -n $NS status app | grep 'STATUS: deployed'; helm -n $NS upgrade app ./chart`,
}, {
	namespace: "gitops", policy: "Retain",
	happen: `kubectl delete namespace $NS --timeout 4m; kubectl create namespace $NS`,
	target: "--kubernetes namespace/$NS", needsMoment: true,
}, {
	namespace: "forced", policy: "Retain",
	prepare: `kubectl -n $NS create configmap database; kubectl -n $NS patch configmap database -p '{"metadata": {"finalizers": ["example.com/drop"]}}'`,
	happen: `kubectl delete namespace $NS --wait=false
kubectl -n $NS wait --for jsonpath={.metadata.deletionTimestamp} configmap/database --timeout 4m
until kubectl get namespace $NS -o json | tr -d ' \n' | sed 's/"finalizers":\["kubernetes"\]//' | kubectl replace --raw /api/v1/namespaces/$NS/finalize -f -; do :; done
kubectl wait --for delete namespace/$NS --timeout 4m`,
	target: "--kubernetes namespace/$NS",
}, {
	namespace: "single", policy: "Retain",
	happen: `kubectl -n $NS delete pvc/data deployment/web secret/by-hand; kubectl -n $NS wait --for delete replicasets --all --timeout 4m`,
	target: "--kubernetes pvc/data --kubernetes deployment/web --kubernetes secrets/by-hand --namespace $NS",
}}

func (p *plane) runFor(a accident, script string) harness.Result {
	p.t.Helper()
	return p.shell.Try(p.t, fmt.Sprintf("NS=%s POLICY=%s\n%s", a.namespace, a.policy, script))
}

// forEach runs a script for all accidents at once, and returns the outputs.
func (p *plane) forEach(script func(accident) string) []string {
	p.t.Helper()
	outputs := make([]string, len(accidents))
	p.each(len(accidents), func(number int) error {
		result := p.runFor(accidents[number], script(accidents[number]))
		outputs[number] = result.Stdout
		if err := result.Err(); err != nil {
			return fmt.Errorf("%s: %w", accidents[number].namespace, err)
		}
		return nil
	})
	return outputs
}

// The accidents share one control plane, and one stop of its controllers.
func TestGuideUndoesEachKindOfAccident(t *testing.T) {
	p := startPlane(t, harness.StartCluster(t, 1))
	p.start("castctl archive run --flush-interval 500ms file://" + p.shell.Dir + "/main")
	stopControllers := p.start(withVolumes)
	p.run("kubectl create secret generic elsewhere --from-literal password=secret")
	p.forEach(func(a accident) string { return workload + a.prepare })
	want := p.forEach(func(accident) string { return aliveObjects })
	p.forEach(func(a accident) string { return a.happen })

	stopControllers()
	p.forEach(func(a accident) string {
		if a.needsMoment {
			refusal := p.runFor(a, p.guide(a.target)).Stderr
			a.target += " " + strings.Join(regexp.MustCompile(`--at \d+`).FindAllString(refusal, -1), " ")
		}
		return p.guide(a.target)
	})
	p.start(withVolumes)
	// The database has stopped, so only the undelete protects its claim.
	p.run("kubectl -n terminating delete pod db --force")
	p.run("kubectl create namespace later; kubectl -n later wait --for create serviceaccount/default --timeout 4m")
	// The garbage collector gives no sign that it has finished.
	time.Sleep(15 * time.Second)
	p.forEach(func(a accident) string {
		return "kubectl wait --for jsonpath={.status.phase}=Bound pv/$NS --timeout 4m"
	})
	for number, got := range p.forEach(func(accident) string { return aliveObjects }) {
		harness.Equal(t, accidents[number].namespace, got, want[number])
	}
	p.forEach(func(a accident) string { return a.check })
}
