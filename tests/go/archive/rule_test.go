package archive

import (
	"fmt"
	"math/rand"
	"regexp"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
)

// object returns the value of an object. Its further metadata begins with a comma.
func object(uid, metadata string) string {
	return fmt.Sprintf(`{"apiVersion": "v1", "metadata": {"uid": %q%s}}`, uid, metadata)
}

const marked = `, "deletionTimestamp": "2026-01-31T14:00:00Z"`

// Each object is alive, terminating or missing at the moment, and then meets a random fate.
func TestGeneratedAccidentsFollowTheRule(t *testing.T) {
	f := single(t, "castd")
	f.create("namespaces/shop")
	harness.EachSeed(t, harness.ShortOrFull(2, 6), func(t *testing.T, random *rand.Rand) {
		f := newFixture(t, f.cluster)
		f.delete("/registry/configmaps/")
		var keys []string
		for i := range 40 {
			key := fmt.Sprintf("/registry/configmaps/%s/%d", harness.Pick(random, "shop", "shop", "shop2"), i)
			keys = append(keys, key)
			if metadata := harness.Pick(random, "", "", "", marked, "missing"); metadata != "missing" {
				f.put(key, object(fmt.Sprint(random.Int()), metadata))
			}
		}
		moment, past := f.put("moment", ""), f.valuesAt("/registry/", 0)
		f.run("castctl snapshot save past.db")
		restorable := map[string]bool{}
		for _, key := range keys {
			uid := strings.Split(past[key]+`"uid": "new"`, `"uid": "`)[1]
			uid = uid[:strings.Index(uid, `"`)]
			switch fate := random.Intn(6); fate {
			case 0:
				f.put(key, object(uid, `, "labels": {"changed": "yes"}`))
			case 1:
				f.put(key, object(uid, marked))
				restorable[key] = true
			case 2, 3, 4:
				f.run("castctl del %s", key)
				restorable[key] = fate == 2
				if fate != 2 {
					f.put(key, object("copy", harness.Pick(random, "", marked)))
				}
			}
		}
		want := f.valuesAt("/registry/", 0)
		for key, value := range past {
			if restorable[key] && strings.Contains(key, "/shop/") && !strings.Contains(value, "deletionTimestamp") {
				want[key] = value
			}
		}
		result := f.shell.Try(t, undeleteShop+harness.Pick(random, fmt.Sprint("--at ", moment), "--snapshot past.db"))
		code := 0
		for key, value := range want {
			isTerminating := strings.Contains(key, "/shop/") && strings.Contains(value, "deletionTimestamp")
			harness.Equal(t, key+" is named", strings.Contains(result.Stderr, key+`" stays terminating`), isTerminating)
			if isTerminating {
				code = 1
			}
		}
		harness.Equal(t, "exit code", result.Code, code)
		harness.Equal(t, "objects", fmt.Sprint(f.valuesAt("/registry/", 0)), fmt.Sprint(want))
	})
}

func TestTerminatingNamespaceIsSavedBeforeItsContents(t *testing.T) {
	f := single(t, "castd")
	f.create("namespaces/shop", "persistentvolumeclaims/shop/data", "pods/shop/db", "rolebindings/shop/admin", "secrets/shop/kept")
	f.put("/registry/jobs/shop/migrate", object("migrate", ""))
	f.put("/registry/jobs/shop/old", `{"metadata": {"uid": "old"}, "status": {"conditions": [{"type": "Complete", "status": "True"}]}}`)
	f.put("/registry/persistentvolumes/disk", `{"spec": {"persistentVolumeReclaimPolicy": "Delete"}, "status": {"phase": "Released"}}`)
	for _, key := range []string{"namespaces/shop", "persistentvolumeclaims/shop/data", "pods/shop/db"} {
		f.terminate(key)
	}
	f.delete("/registry/rolebindings/")
	f.delete("/registry/jobs/")
	output := f.run(undeleteShop)
	matches(t, output, `to be saved: 2.*rolebindings: 1\s+"shop/admin".*being stopped: 1.*volume "disk" is released.*Job "shop/migrate" had not`)
	harness.Equal(t, "a finished Job is named", strings.Contains(output, "shop/old"), false)
	f.hasObjects("kept disk db shop data admin migrate old")

	// One object was recreated, one was saved, and one was never touched.
	for _, prefix := range []string{"rolebindings/", "persistentvolumeclaims/", "secrets/"} {
		f.delete("/registry/" + prefix)
	}
	f.fails(undeleteShop, `deleted again: 3.*deleted later too:\s+--at \d+ is before the deletion of "rolebindings/admin"`)
}

func TestPlanNamesWhatItsMomentMisses(t *testing.T) {
	f := single(t, "castd")
	f.create("namespaces/first", "namespaces/shop")
	f.cascade("namespaces/first", "pods/")
	own := f.create("persistentvolumeclaims/shop/young")
	f.terminate("namespaces/shop")
	f.terminate("persistentvolumeclaims/shop/young")
	f.fails("castctl undelete --kubernetes ns/first --kubernetes ns/shop", fmt.Sprintf(`only to revision %d.*shop/young" stays terminating`, own))

	f.put("/registry/persistentvolumeclaims/other/sealed", "k8s:enc:aescbc:v1:one:perhaps marked")
	f.delete("/registry/persistentvolumeclaims/other/")
	f.fails("castctl undelete --kubernetes pvc/sealed -n other", "the start of its deletion is unknown")
}

func TestChangedContentSplitsBurstsAndIsNamed(t *testing.T) {
	t.Parallel()
	const key = "/registry/secrets/shop/login"
	withFields := func(fields string) string { return `{"metadata": {"uid": "login"}, ` + fields + `}` }
	for name, it := range map[string]struct {
		old, last string
		isChange  bool
	}{
		"data":      {withFields(`"data": 1`), withFields(`"data": 2`), true},
		"label":     {object("login", ""), object("login", `, "labels": {"a": "b"}`), true},
		"encrypted": {"k8s:enc:aescbc:v1:one:old", "k8s:enc:aescbc:v1:one:new", true},
		"status":    {withFields(`"status": 1`), withFields(`"status": 2`), false},
		"finalizer": {object("login", ""), object("login", `, "finalizers": ["a"]`), false},
	} {
		t.Run(name, func(t *testing.T) {
			f := single(t, "castd")
			f.put("/registry/secrets/other/readable", it.old)
			f.put(key, it.old)
			// The history has no event with the old value.
			f.run("castctl compaction %d", f.create("namespaces/shop", "configmaps/shop/unused"))
			first := f.delete("/registry/configmaps/") - 1
			second := f.put(key, it.last)
			f.delete(key)
			listing := f.shell.Try(t, undeleteShop).Stderr
			harness.Equal(t, "a second burst in "+listing, strings.Contains(listing, fmt.Sprintf("--at %d ", second)), it.isChange)
			plan := f.run("castctl undelete --kubernetes ns/shop --at %d", first)
			hint := fmt.Sprintf("secrets/login --namespace shop --at %d'", second)
			harness.Equal(t, "a warning in "+plan, strings.Contains(plan, hint), it.isChange)
			harness.Equal(t, "a warning", strings.Contains(f.run(undeleteShop+"--at %d", second), "older content"), false)
			harness.Equal(t, "value", f.valuesAt(key, 0)[key], it.last)
		})
	}
}

func TestObjectThatWasEditedAfterItsDeletionBeganIsLeftOutAndNamed(t *testing.T) {
	t.Parallel()
	const key = "/registry/secrets/shop/login"
	secret := func(metadata, password string) string {
		return fmt.Sprintf(`{"data":%q,"metadata":{%s"uid":"login"}}`, password, metadata)
	}
	const terminating = `"deletionTimestamp":"2026-01-31T14:00:00Z",`
	for name, it := range map[string]struct {
		writes    []string
		isRemoved bool
		isChange  bool
	}{
		"while terminating":  {[]string{secret(terminating, "old"), secret(terminating, "new"), secret(terminating, "new")}, true, true},
		"still terminating":  {[]string{secret(terminating, "old"), secret(terminating, "new")}, false, true},
		"before its own end": {[]string{secret("", "new"), secret(terminating, "new")}, true, true},
		"only a finalizer":   {[]string{secret(terminating+`"finalizers":["a"],`, "old"), secret(terminating, "old")}, true, false},
		"edited back":        {[]string{secret(terminating, "new"), secret(terminating, "old")}, true, false},
	} {
		t.Run(name, func(t *testing.T) {
			f := single(t, "castd")
			f.put(key, secret("", "old"))
			f.create("namespaces/shop", "configmaps/shop/other")
			f.terminate("namespaces/shop")
			f.delete("/registry/configmaps/")
			for _, value := range it.writes {
				f.put(key, value)
			}
			if it.isRemoved {
				f.delete(key)
				f.delete("/registry/namespaces/")
			}
			before := f.valuesAt(key, 0)[key]

			result := f.shell.Try(t, undeleteShop)
			harness.Equal(t, "failure in "+result.Stderr, result.Code == 1, it.isChange)
			harness.Equal(t, "other objects", len(f.valuesAt("/registry/configmaps/", 0)), 1)
			want := secret("", "old")
			if it.isChange {
				harness.Equal(t, "value after the first command", f.valuesAt(key, 0)[key], before)
				matches(t, result.Stderr, `shop/login" was changed after the deletion began`)
				f.run("castctl %s --apply", regexp.MustCompile(`last content, apply '([^']*)'`).FindStringSubmatch(result.Stderr)[1])
				f.run(undeleteShop)
				want = secret("", "new")
			}
			harness.Equal(t, "value", f.valuesAt(key, 0)[key], want)
		})
	}
}

func TestLaterWriteOfAnEncryptedSecretMayBeItsDeletionMark(t *testing.T) {
	f := single(t, "castd")
	const key = "/registry/secrets/shop/login"
	f.put("/registry/secrets/other/readable", "k8s:enc:aescbc:v1:one:other")
	f.put(key, "k8s:enc:aescbc:v1:one:living")
	moment := f.create("namespaces/shop")
	f.terminate("namespaces/shop")
	last := f.put(key, "k8s:enc:aescbc:v1:one:marked")
	f.fails("castctl undelete --kubernetes ns/shop", fmt.Sprintf("check with kubectl that it is not terminating. If it is.*--at %d'", moment))
	f.delete(key)
	f.delete("/registry/namespaces/")
	f.fails(undeleteShop, fmt.Sprintf("may only have marked it.*secrets/login --namespace shop --at %d'.*edited, use --at %d", moment, last))
	f.run("castctl undelete --kubernetes secrets/login --namespace shop --at %d --apply", moment)
	harness.Equal(t, "value", f.valuesAt(key, 0)[key], "k8s:enc:aescbc:v1:one:living")
}

func TestContentsOfAnEditedTerminatingNamespaceFollowIt(t *testing.T) {
	f := single(t, "castd")
	const key = "/registry/namespaces/shop"
	namespace := func(metadata, rest string) string {
		return fmt.Sprintf(`{"kind":"Namespace","metadata":{%s"uid":"shop"},%s}`, metadata, rest)
	}
	const terminating, label = `"deletionTimestamp":"2026-01-31T14:00:00Z",`, `"labels":{"a":"b"},`
	const active, ending = `"spec":{"finalizers":["kubernetes"]},"status":"Active"`, `"spec":{},"status":"Terminating"`
	f.put(key, namespace("", active))
	f.create("configmaps/shop/settings")
	marked := f.put(key, namespace(terminating, ending))
	f.delete("/registry/configmaps/")
	f.fails(fmt.Sprint(undeleteShop, "--at ", marked), "was already terminating")
	edited := f.put(key, namespace(terminating+label, ending))

	f.fails(undeleteShop, fmt.Sprintf("--kubernetes namespaces?/shop --at %d'", edited))
	f.run(undeleteShop+"--at %d", edited)
	f.run(undeleteShop)
	harness.Equal(t, "namespace", f.valuesAt(key, 0)[key], namespace(label, active))
	harness.Equal(t, "contents", len(f.valuesAt("/registry/configmaps/", 0)), 1)
}

func TestOlderContentIsNamedOnlyIfAUserHasChangedIt(t *testing.T) {
	const controller = `, "ownerReferences": [{"kind": "Service", "name": "db", "uid": "db", "controller": true}]`
	const label = `, "labels": {"endpoints.kubernetes.io/managed-by": "endpoint-controller"}`
	f := single(t, "castd")
	f.create("namespaces/shop", "services/specs/shop/db")
	write := func(data int) (revision int64) {
		f.put("/registry/persistentvolumeclaims/shop/sealed", fmt.Sprint("k8s:enc:aescbc:v1:one:", data))
		for key, metadata := range map[string]string{
			"endpointslices/shop/manual": "", "endpointslices/shop/managed": controller,
			"services/endpoints/shop/manual": "", "services/endpoints/shop/managed": label,
		} {
			revision = f.put("/registry/"+key, fmt.Sprintf(`{"metadata": {"uid": %q%s}, "data": %d}`, key, metadata, data))
		}
		return revision
	}
	deleteAll := func() {
		f.delete("/registry/endpointslices/")
		f.delete("/registry/services/endpoints/")
		f.delete("/registry/persistentvolumeclaims/")
	}
	first := write(1)
	last := write(2)
	deleteAll()
	older := func(flags string, at int64) string {
		plan := f.shell.Try(t, fmt.Sprintf("castctl undelete --kubernetes ns/shop %s --at %d", flags, at))
		return fmt.Sprint(regexp.MustCompile(`/\w+.? was changed after`).FindAllString(plan.Stdout+plan.Stderr, -1))
	}
	harness.Equal(t, "warnings", strings.Count(older("", first), "/manual"), 2)
	harness.Equal(t, "all warnings", strings.Count(older("--apply --allow-unreadable", first), "was changed"), 2)
	deleteAll()
	harness.Equal(t, "warnings of an undelete's own writes", older("--include-deleted-again", last), "[]")
}

func TestBurstsOfALivingNamespaceBeginBeforeHelmsMark(t *testing.T) {
	t.Parallel()
	const release = "/registry/secrets/shop/sh.helm.release.v1.web.v1"
	for name, value := range map[string]func(status string) string{
		"plain":     func(status string) string { return object("r", `, "labels": {"status": "`+status+`"}`) },
		"encrypted": func(status string) string { return "k8s:enc:aescbc:v1:one:" + status },
	} {
		t.Run(name, func(t *testing.T) {
			f := single(t, "castd")
			f.startArchiver("")
			first := f.create("namespaces/shop", "configmaps/shop/intended")
			f.delete("/registry/configmaps/")
			f.put(release, value("pending-install"))
			f.create("configmaps/shop/web", "jobs/shop/hook")
			second := f.put(release, value("deployed"))
			f.shell.WaitFor(t, fmt.Sprintf("castctl archive restore $URL --output a.db --at 2s | grep 'Saved revision %d '", second))
			at := time.Now().Format(time.RFC3339Nano)
			f.put(release, value("uninstalling"))
			f.delete("/registry/jobs/")
			f.create("serviceaccounts/shop/hook")
			f.delete("/registry/serviceaccounts/")
			f.delete("/registry/configmaps/")
			f.delete(release)
			f.fails(undeleteShop, fmt.Sprintf(`--at %d is [^\n]*intended"\s+--at %d is [^\n]*web.v1", "jobs/hook", "serviceaccounts/hook", "configmaps/web"\s*$`, first, second))
			f.waitUntilArchived()
			f.fails(undeleteShop+"--archive $URL", `"configmaps/web" \(\d{4}-`)
			f.shell.WaitFor(t, fmt.Sprintf("castctl undelete --kubernetes ns/shop --archive $URL --at %s | grep 'as of revision %d:'", at, second))
		})
	}
}

func TestEarlierDeletionInTheArchiveIsNamed(t *testing.T) {
	f := single(t, "castd")
	f.startArchiver("")
	original := f.create("namespaces/shop", "secrets/shop/a")
	f.cascade("namespaces/shop", "secrets/")
	revision := f.put("/registry/namespaces/shop", object("copy", ""))
	f.waitUntilArchived()
	f.run("castctl compaction %d", revision)
	f.delete("/registry/namespaces/")
	matches(t, f.run("castctl undelete --kubernetes ns/shop --archive $URL"), fmt.Sprintf("may bring back a copy: --at %d ", original))
}

func TestSingleObjectsReturnWithTheirLastLivingValues(t *testing.T) {
	f := single(t, "castd")
	f.create("namespaces/shop", "deployments/shop/web", "configmaps/shop/unrelated")
	f.put("/registry/persistentvolumes/files", `{"metadata": {"uid": "files"}, "spec": {"persistentVolumeReclaimPolicy": "Retain"}}`)
	f.put("/registry/persistentvolumeclaims/shop/data", `{"metadata": {"uid": "data"}, "spec": {"volumeName": "files"}}`)
	want := f.valuesAt("/registry/", 0)
	delete(want, "/registry/configmaps/shop/unrelated")
	gone := f.cascade("persistentvolumeclaims/shop/data", "configmaps/")
	f.delete("/registry/persistentvolumes/")
	f.terminate("deployments/shop/web")

	f.fails(fmt.Sprint("castctl rollback /registry/persistentvolumeclaims/shop/data --apply --at ", gone-1), "was being deleted then")
	f.fails("castctl undelete --kubernetes pvc/data", "check the name, --namespace")
	matches(t, f.run("castctl undelete --kubernetes pvc/data -n shop"), "If its disk still exists.*--kubernetes persistentvolumes/files")
	output := f.run("castctl undelete --kubernetes pvc/data --kubernetes deployment/web --kubernetes pv/files -n shop --apply")
	harness.Equal(t, "a warning in "+output, strings.Contains(output, "Warning"), false)
	harness.Equal(t, "objects", fmt.Sprint(f.valuesAt("/registry/", 0)), fmt.Sprint(want))

	f.cascade("namespaces/shop", "deployments/")
	f.fails("castctl undelete --kubernetes deployment/web -n shop", "has a namespace, a definition or an owner that is gone")
}

func TestNoCommandWritesAValueThatTheAPIServerCannotRead(t *testing.T) {
	f := single(t, "castd")
	versioned := func(version string) string {
		return fmt.Sprintf(`{"apiVersion": "example.com/%s", "metadata": {"uid": "a"}}`, version)
	}
	kms := func(id string) string { return "k8s:enc:kms:v2:vault:\x0a\x01x\x12\x01" + id }
	f.create("namespaces/shop")
	f.put("/registry/"+definition, `{"metadata": {"uid": "d"}, "spec": {"versions": [{"name": "v2"}]}}`)
	f.put("/registry/configmaps/other/live", "k8s:enc:aescbc:v1:old:x")
	for _, c := range []struct{ resource, old, live, reason string }{
		{"secrets", "k8s:enc:aescbc:v1:old:x", "k8s:enc:aescbc:v1:new:x", "encrypted with k8s:enc:aescbc:v1:old"},
		{"secrets", kms("1"), kms("2"), `vault and the key "1"`},
		{"secrets", object("a", ""), "k8s:enc:aescbc:v1:new:x", "not encrypted"},
		{"example.com/widgets", versioned("v1"), versioned("v2"), `"v1", which the definition`},
		{"ingress", versioned("v1beta1"), versioned("v1"), `version "v1beta1", so`},
		{"roles", "damaged", object("b", ""), "no object"},
		{"cronjobs", "damaged", "", "no object"},
		{"resourceclaims", versioned("v1alpha2"), "", `version "v1alpha2", so`},
		{"secrets", kms("2"), kms("2") + "\x1a\x01y", ""},
		{"example.com/widgets", versioned("v2"), versioned("v2"), ""},
		{"ingress", versioned("v1"), versioned("v1beta1"), ""},
	} {
		key := "/registry/" + c.resource + "/shop/a"
		moment := f.put(key, c.old)
		f.delete(key)
		if c.live != "" {
			f.put("/registry/"+c.resource+"/other/live", c.live)
		}
		for _, command := range []string{"undelete --kubernetes ns/shop", "rollback " + key} {
			command = fmt.Sprintf("castctl %s --at %d", command, moment)
			if c.reason == "" {
				harness.Equal(t, command+" warns", strings.Contains(f.run("%s", command), "unable to list"), false)
			} else {
				f.fails(command+" --apply", c.reason+".*nothing was written")
			}
		}
		harness.Equal(t, "the value", f.valuesAt(key, 0)[key], "")
	}
}

func TestObjectsThatACollectorDeletesAgainFailTheCommand(t *testing.T) {
	f := single(t, "castd")
	f.create("namespaces/shop", "secrets/shop/owner", "configmaps/shop/part<owner")
	f.cascade("namespaces/shop", "secrets/", "configmaps/")
	const lease = "/registry/leases/kube-system/kube-controller-manager"
	f.put(lease, "")
	stop := harness.NewShell(t, f.shell.Env...).Repeat(t, "castctl put "+lease+" v && castctl del /registry/configmaps/shop/part && sleep 0.2")
	result := f.shell.Try(t, undeleteShop)
	stop()
	harness.Equal(t, "exit code", result.Code, 1)
	matches(t, result.Stdout, "its Lease is being renewed.*deleted again by Kubernetes: 1")
	output := f.run("%s", regexp.MustCompile("run: (.*)").FindStringSubmatch(result.Stderr)[1])
	harness.Equal(t, "a warning in "+output, strings.Contains(output, "Warning"), false)
	f.delete(lease)
	f.hasObjects("owner shop part")
}

func TestContentsThatARunningControllerDeletesFailTheCommand(t *testing.T) {
	f := single(t, "castd")
	f.create("namespaces/shop", "secrets/shop/a", "clusterroles/chart")
	f.terminate("namespaces/shop")
	f.delete("/registry/clusterroles/")
	// The namespace controller has not seen yet that the namespace is alive again.
	controller := "until castctl get /registry/namespaces/shop | grep -q ownerReferences; do sleep 0.1; done; castctl del /registry/secrets/shop/a"
	harness.NewShell(t, f.shell.Env...).Start(t, controller)
	f.fails(undeleteShop, `outside the namespace are gone too: "clusterroles/chart".*saved: 1.*deleted again by Kubernetes: 1\s+secrets`)
}

func TestSnapshotOfAnotherKubernetesIsRefused(t *testing.T) {
	f := single(t, "castd")
	f.create("namespaces/kube-system", "namespaces/shop")
	f.run("castctl snapshot save past.db")
	f.run("castctl compaction %d", f.cascade("namespaces/shop", "secrets/"))
	matches(t, f.run("castctl undelete --kubernetes ns/shop --snapshot past.db"), "to recreate: 1")
	f.delete("/registry/")
	f.put("/registry/namespaces/kube-system", object("other", ""))
	f.fails(undeleteShop+"--snapshot past.db", "kube-system has another UID")
	f.fails("castctl rollback /registry/namespaces/shop --snapshot past.db --apply", "kube-system has another UID")
}

func TestUpdateBackToTheOldValueIsNoUndelete(t *testing.T) {
	f := single(t, "castd")
	moment := f.create("namespaces/shop", "cronjobs/shop/billing")
	f.put("/registry/cronjobs/shop/billing", object("billing", ""))
	f.create("cronjobs/shop/billing")
	f.delete("/registry/cronjobs/")
	matches(t, f.run(undeleteShop+"--at %d", moment), `CronJob "shop/billing" may run again.*recreated: 1`)
}

func TestDeletionInAGapIsNotTakenForAnEarlierOne(t *testing.T) {
	f := single(t, "castd")
	archiver := f.startArchiver("")
	f.create("secrets/shop/db")
	f.delete("/registry/secrets/")
	last := f.put("/registry/secrets/shop/db", object("current", ""))
	f.waitUntilArchived()
	archiver.kill()
	f.delete("/registry/secrets/")
	f.run("castctl compaction %d", f.put("later", ""))
	const undelete = "castctl undelete --kubernetes secrets/db -n shop --archive $URL --apply"
	f.fails(undelete, fmt.Sprintf("deleted in a gap.*--at %d ", last))
	matches(t, f.run(undelete+" --at %d; castctl get /registry/secrets/shop/db", last), "current")
}

func TestBurstBeginsBeforeEndpointsThatAUserHasWritten(t *testing.T) {
	f := single(t, "castd")
	f.create("namespaces/shop", "services/specs/shop/db", "services/endpoints/shop/db")
	f.put("/registry/services/endpoints/shop/managed", object("managed", `, "labels": {"endpoints.kubernetes.io/managed-by": "a"}`))
	before := f.delete("/registry/services/endpoints/shop/managed")
	f.delete("/registry/services/endpoints/shop/db")
	f.delete("/registry/services/specs/")
	f.fails(undeleteShop, fmt.Sprintf(`last line:\s+--at %d is before the deletion of "[a-z/]*endpoints/db", "services/db"`, before))
}

func TestOlderContentOfAReclaimableVolumeIsNamed(t *testing.T) {
	f := single(t, "castd")
	write := func(size int, policy string) int64 {
		return f.put("/registry/persistentvolumes/disk", fmt.Sprintf(
			`{"metadata": {"uid": "disk"}, "spec": {"size": %d, "persistentVolumeReclaimPolicy": %q}}`, size, policy))
	}
	small, large := write(1, "Delete"), write(5, "Delete")
	write(5, "Retain")
	f.delete("/registry/persistentvolumes/")
	for at, isChanged := range map[int64]bool{small: true, large: false} {
		plan := f.shell.Try(t, fmt.Sprint("castctl undelete --kubernetes pv/disk --at ", at))
		harness.Equal(t, "a warning in "+plan.Stdout+plan.Stderr, strings.Contains(plan.Stdout+plan.Stderr, "was changed after"), isChanged)
	}
}

func TestUndeleteOfAnEncryptedSecretIsNoChangeOfItsContent(t *testing.T) {
	const key = "/registry/secrets/shop/login"
	f := single(t, "castd")
	f.create("namespaces/shop")
	first, last := f.put(key, "k8s:enc:aescbc:v1:one:old"), f.put(key, "k8s:enc:aescbc:v1:one:new")
	f.delete(key)
	f.run("castctl undelete --kubernetes secret/login -n shop --allow-unreadable --apply --at %d", first)
	f.delete(key)
	plan := f.run("castctl undelete --kubernetes secret/login -n shop --allow-unreadable --include-deleted-again --at %d", last)
	harness.Equal(t, "a warning in "+plan, strings.Contains(plan, "was changed after"), false)
}
