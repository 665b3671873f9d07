package archive

import (
	"fmt"
	"path"
	"strings"
	"testing"

	"castd.test/conformance/harness"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	undeleteShop    = "castctl undelete --kubernetes namespace/shop --apply "
	undeleteWidgets = "castctl undelete --kubernetes crd/widgets.example.com --apply "
	definition      = "apiextensions.k8s.io/customresourcedefinitions/widgets.example.com"
)

// create stores objects, each written KEY or KEY<OWNER. An object's name is also its UID.
func (f *fixture) create(objects ...string) (revision int64) {
	for _, text := range objects {
		key, owner, isOwned := strings.Cut(text, "<")
		if isOwned {
			owner = fmt.Sprintf(`{"uid": %q, "name": %[1]q, "apiVersion": "example.com/v1", "controller": true}`, owner)
		}
		revision = f.put("/registry/"+key, fmt.Sprintf(`{"metadata": {"uid": %q, "ownerReferences": [%s]}}`, path.Base(key), owner))
	}
	return revision
}

// terminate marks an object for deletion. It keeps the object's spec.
func (f *fixture) terminate(key string) {
	rest := "}"
	if _, spec, hasSpec := strings.Cut(f.valuesAt("/registry/"+key, 0)["/registry/"+key], `, "spec":`); hasSpec {
		rest = `, "spec":` + spec
	}
	f.put("/registry/"+key, fmt.Sprintf(`{"metadata": {"uid": %q, "deletionTimestamp": "2026-01-31T14:00:00Z"}%s`, path.Base(key), rest))
}

// cascade deletes an object and these prefixes in the order of Kubernetes.
func (f *fixture) cascade(key string, prefixes ...string) int64 {
	for _, prefix := range prefixes {
		f.terminate(key)
		f.delete("/registry/" + prefix)
	}
	return f.delete("/registry/" + key)
}

// hasObjects checks the names of all objects, in the order of their revisions, which must differ.
func (f *fixture) hasObjects(want string) {
	f.t.Helper()
	response, err := f.client.Get(harness.Context(f.t, limit), "/", clientv3.WithPrefix(), clientv3.WithSort(clientv3.SortByModRevision, clientv3.SortAscend))
	harness.Fatal(f.t, err)
	var names []string
	for i, pair := range response.Kvs {
		harness.Equal(f.t, "objects share a revision", i > 0 && pair.ModRevision == response.Kvs[i-1].ModRevision, false)
		names = append(names, path.Base(string(pair.Key)))
	}
	harness.Equal(f.t, "objects", strings.Join(names, " "), want)
}

func TestRollbackWritesKubernetesInOrder(t *testing.T) {
	f := single(t, "castd")
	before := f.create("namespaces/shop", "configmaps/shop/part<owner", "configmaps/shop/free", "secrets/shop/owner")
	f.delete("/")
	f.run("castctl rollback / --prefix --at %d --apply", before)
	f.hasObjects("owner part free shop")

	f.put("/other/b", "v")
	before = f.put("/other/a", "v")
	f.delete("/")
	f.fails("castctl undelete /other/ --prefix --kubernetes-prefix other", "undelete --kubernetes")
	f.run("castctl rollback /other/ --prefix --at %d --kubernetes-prefix other --apply", before)
	f.hasObjects("b a")
}

func TestNamespaceReturnsAloneAndOnce(t *testing.T) {
	onBothServers(t, func(t *testing.T, f *fixture) {
		f.startArchiver("")
		f.create("namespaces/shop", "clusterroles/shop", "secrets/shop2/other", "secrets/shop/a", "secrets/shop/b", "pods/shop/owned<a", "pods/shop/bare")
		f.put("/registry/events/shop/event", "v", clientv3.WithLease(f.grant(600)))
		f.fails(undeleteShop, "has no deletion in it")
		f.cascade("namespaces/shop", "secrets/", "pods/", "events/", "clusterroles/")
		// As after an interruption.
		f.create("secrets/shop/a")
		f.run(undeleteShop)
		f.hasObjects("a b bare shop")

		f.delete("/registry/secrets/shop/b")
		revision := f.put("later", "v")
		f.waitUntilArchived()
		f.run("castctl compaction %d", revision)
		f.fails(undeleteShop+"--archive $URL", `deleted again: 1.*shop/b" was deleted again: .*--include-deleted-again`)
		f.hasObjects("a bare shop")
		f.fails("castctl undelete --kubernetes ns/typo --archive $URL", "check the name")
	})
}

func TestReplacedNamespaceReturnsByTheHint(t *testing.T) {
	f := single(t, "castd")
	before := f.create("namespaces/shop", "secrets/shop/a", "secrets/shop/b")
	f.cascade("namespaces/shop", "secrets/")
	f.put("/registry/namespaces/shop", `{"metadata": {"uid": "new"}}`)
	f.put("/registry/secrets/shop/a", `{"metadata": {"uid": "copy"}}`)
	f.fails(undeleteShop, fmt.Sprintf(`nothing was written.*--at %d is before the deletion of "namespaces/shop", "secrets/a", "secrets/b"`, before))
	f.fails(fmt.Sprint(undeleteShop, "--at ", before), `recreated: 1.*copy with another UID .* "/registry/secrets/shop/a"`)
	f.hasObjects("shop a b")
	f.delete("/registry/secrets/shop/a")
	f.run(undeleteShop+"--at %d", before)
	f.hasObjects("shop b a")

	f.put("/registry/namespaces/shop", `{"metadata": {"uid": "new", "deletionTimestamp": "2026-01-31T14:00:00Z"}}`)
	f.fails(fmt.Sprint(undeleteShop, "--at ", before), "is a copy with another UID, and is terminating")
	f.delete("/registry/secrets/")
	f.delete("/registry/namespaces/")
	f.fails(fmt.Sprint(undeleteShop, "--at ", before+1), "already terminating")
	f.run(undeleteShop+"--at %d", before)
	f.hasObjects("a b shop")
}

func TestEncryptedNamespaceNeedsItsRevisionAndAKnownKey(t *testing.T) {
	f := single(t, "castd")
	f.put("/registry/secrets/default/live", "k8s:enc:aescbc:v1:new:x")
	f.put("/registry/namespaces/shop", "k8s:enc:aescbc:v1:new:y")
	before := f.put("/registry/secrets/shop/a", "k8s:enc:aescbc:v1:old:z")
	f.put("/registry/namespaces/shop", "k8s:enc:aescbc:v1:new:terminating")
	f.delete("/registry/secrets/shop/")
	f.delete("/registry/namespaces/")
	f.fails(undeleteShop, "encrypted.*--at")
	f.fails(fmt.Sprint(undeleteShop, "--at ", before), "k8s:enc:aescbc:v1:old.*nothing was written")
	for range 2 {
		f.run(undeleteShop+"--at %d --allow-unreadable", before)
		f.hasObjects("live a shop")
	}
}

func TestDefinitionReturnsWithDependentsOnceTheirNamespaceIsBack(t *testing.T) {
	f := single(t, "castd")
	f.put("/registry/secrets/shop/unknown", "k8s:enc:aescbc:v1:one:x")
	f.put("/registry/example.com/widgets/shop/sealed", "k8s:enc:aescbc:v1:one:y")
	f.create("namespaces/shop", definition, "example.com/widgets/shop/w", "configmaps/shop/child<w", "configmaps/shop/grandchild<child",
		"configmaps/shop/part<sealed", "configmaps/shop/unrelated")
	f.cascade(definition, "example.com/", "secrets/")
	f.terminate("configmaps/shop/child")
	f.delete("/registry/configmaps/")
	f.cascade("namespaces/shop", "pods/")
	matches(t, f.run(undeleteWidgets), "namespace or definition is back: 5.*secrets/shop/unknown.*owner is unknown")
	f.run(undeleteShop + ";" + undeleteWidgets + "--allow-unreadable")
	f.hasObjects("widgets.example.com shop sealed w child grandchild part")
}

func TestPlanWithDependentsWarnsOfTheGarbageCollector(t *testing.T) {
	f := single(t, "castd")
	f.create("namespaces/shop", "secrets/shop/a", "secrets/shop/b<a")
	f.cascade("namespaces/shop", "secrets/")
	matches(t, f.run(undeleteShop), "stop each kube-controller-manager")
}

func TestNamespaceDeletedWithItsOwnerIsRefusedUntilTheOwnerIsBack(t *testing.T) {
	f := single(t, "castd")
	f.create("example.com/tenants/team", "namespaces/shop<team", "secrets/shop/a")
	f.delete("/registry/example.com/")
	f.cascade("namespaces/shop", "secrets/")
	f.fails(undeleteShop, "owner that is gone")
	f.create("example.com/tenants/team")
	f.run(undeleteShop)
	f.hasObjects("team a shop")
}

func TestOwnedDefinitionGetsItsObjectsByTheHint(t *testing.T) {
	f := single(t, "castd")
	owned := path.Dir(definition) + "/buckets.example.com"
	f.create(definition, "example.com/widgets/w", owned+"<w", "example.com/buckets/b")
	f.cascade(definition, "example.com/widgets/")
	f.cascade(owned, "example.com/buckets/")
	matches(t, f.run(undeleteWidgets), `"buckets.example.com" comes back without its objects`)
	f.run("castctl undelete --kubernetes crd/buckets.example.com --apply")
	f.hasObjects("widgets.example.com w buckets.example.com b")
}

func TestPlanNamesAVolumeThatAnotherClaimHas(t *testing.T) {
	f := single(t, "castd")
	f.create("namespaces/shop")
	for _, name := range []string{"kept", "taken"} {
		f.put("/registry/persistentvolumeclaims/shop/"+name, fmt.Sprintf(`{"metadata": {"uid": %q}, "spec": {"volumeName": %[1]q}}`, name))
	}
	f.cascade("namespaces/shop", "persistentvolumeclaims/")
	f.put("/registry/persistentvolumes/kept", `{"spec": {"claimRef": {"uid": "kept"}}}`)
	f.put("/registry/persistentvolumes/taken", `{"spec": {"claimRef": {"uid": "other"}}}`)
	plan := f.run(undeleteShop)
	matches(t, plan, `"shop/taken" is now bound to another claim`)
	harness.Equal(t, "the plan names the kept volume", strings.Contains(plan, "shop/kept"), false)
}

func TestObjectsDeletedBeforeTheirNamespaceReturnByTheHint(t *testing.T) {
	f := single(t, "castd")
	f.create("namespaces/shop", "pods/shop/done", "secrets/other/b", "secrets/shop/a", "deployments/shop/web")
	f.delete("/registry/pods/")
	before := f.delete("/registry/secrets/other/")
	f.terminate("secrets/shop/a")
	f.delete("/registry/deployments/")
	f.cascade("namespaces/shop", "secrets/")
	matches(t, f.run("castctl undelete --kubernetes ns/shop"), fmt.Sprintf(`\["deployments", "secrets"\] were deleted just before.*use --at %d\b`, before))
	f.run(undeleteShop+"--at %d", before)
	f.hasObjects("a web shop")
}

func TestArchiveStartedAfterTheMistakeOutlastsACompaction(t *testing.T) {
	onBothServers(t, func(t *testing.T, f *fixture) {
		f.create("namespaces/shop", "secrets/shop/a")
		f.run("castctl compaction %d", f.put("earlier", "v"))
		f.cascade("namespaces/shop", "secrets/")
		f.startArchiver("")
		revision := f.put("later", "v")
		f.waitUntilArchived()
		f.run("castctl compaction %d", revision)
		f.fails(undeleteShop+"--archive $URL --at 2", "revision 2")
		for range 2 {
			f.run(undeleteShop + "--archive $URL")
			f.hasObjects("a shop")
		}
	})
}

func TestEncryptedDependentReturnsFromAnArchiveStartedAfterTheMistake(t *testing.T) {
	f := single(t, "castd")
	f.create(definition)
	before := f.put("/registry/secrets/shop/a", "k8s:enc:aescbc:v1:one:x")
	f.cascade(definition, "secrets/")
	f.startArchiver("")
	revision := f.put("later", "v")
	f.waitUntilArchived()
	f.run("castctl compaction %d", revision)
	matches(t, f.run(undeleteWidgets+"--archive $URL"), "'undelete --kubernetes secrets/a --namespace shop'")
	matches(t, f.run("castctl diff /registry/secrets/shop/a --rev %d --archive $URL", before), `^- "/registry/secrets/shop/a"`)
	f.run("castctl undelete --kubernetes secrets/a --namespace shop --allow-unreadable --apply --archive $URL")
	f.hasObjects("widgets.example.com a")
}

func TestHintIgnoresTheCleanupOfAController(t *testing.T) {
	f := single(t, "castd")
	f.create("namespaces/shop", "deployments/shop/web", "replicasets/shop/old<web")
	f.delete("/registry/replicasets/")
	before := f.create("secrets/shop/a")
	f.delete("/registry/deployments/")
	f.cascade("namespaces/shop", "secrets/")
	matches(t, f.run("castctl undelete --kubernetes ns/shop"), fmt.Sprintf(`use --at %d\b`, before))
}

func TestHintIncludesAPodWithoutAController(t *testing.T) {
	f := single(t, "castd")
	f.create("namespaces/shop", "pods/shop/bare", "pods/shop/owned<web")
	before := f.cascade("pods/shop/owned", "events/")
	f.cascade("pods/shop/bare", "events/")
	f.cascade("namespaces/shop", "secrets/")
	matches(t, f.run("castctl undelete --kubernetes ns/shop"), fmt.Sprintf(`\["pods"\].*use --at %d\b`, before))
}

func TestEncryptedSecretWithTheNameOfTheLostOwnerIsNoOwner(t *testing.T) {
	f := single(t, "castd")
	f.put("/registry/secrets/default/team", "k8s:enc:aescbc:v1:one:x")
	f.create("example.com/tenants/team", "namespaces/shop<team")
	f.delete("/registry/example.com/")
	f.cascade("namespaces/shop", "pods/")
	f.fails(undeleteShop, "owner that is gone")
}

func TestHintIgnoresAnObjectThatWasCreatedAgain(t *testing.T) {
	f := single(t, "castd")
	f.create(definition, "example.com/widgets/shop/w")
	f.delete("/registry/example.com/")
	f.create("example.com/widgets/shop/w")
	f.cascade(definition, "example.com/")
	harness.Equal(t, "the plan has a hint", strings.Contains(f.run(undeleteWidgets), "just before"), false)
}

func TestEncryptedSecretReturnsWithItsDependent(t *testing.T) {
	f := single(t, "castd")
	f.put("/registry/secrets/other/live", "k8s:enc:aescbc:v1:one:y")
	f.put("/registry/secrets/shop/a", "k8s:enc:aescbc:v1:one:x")
	f.put("/registry/configmaps/shop/part", `{"metadata": {"uid": "part", "ownerReferences": [{"kind": "Secret", "name": "a", "uid": "hidden"}]}}`)
	f.create("configmaps/shop/unrelated")
	f.delete("/registry/secrets/shop/")
	f.delete("/registry/configmaps/")
	matches(t, f.run("castctl undelete --kubernetes secret/a -n shop"), `to recreate: 2\s+configmaps: 1\s+secrets: 1.*not checked: "shop/a"`)
}
