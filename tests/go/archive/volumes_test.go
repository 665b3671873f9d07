package archive

import (
	"fmt"
	"strings"
	"testing"

	"castd.test/conformance/harness"
	"google.golang.org/protobuf/encoding/protowire"
)

const (
	claimKey  = "/registry/persistentvolumeclaims/shop/data"
	volumeKey = "/registry/persistentvolumes/disk"
	sealed    = "k8s:enc:aescbc:v1:one:x"
)

func claim(uid, metadata string) string {
	return fmt.Sprintf(`{"metadata": {"uid": %q%s}, "spec": {"volumeName": "disk"}}`, uid, metadata)
}

func volume(policy, phase, metadata string) string {
	return fmt.Sprintf(`{"metadata":{"uid":"disk"%s},"spec":{"claimRef":{"name":"data","namespace":"shop","uid":"data"},`+
		`"future":9007199254740993,"persistentVolumeReclaimPolicy":%q},"status":{"phase":%q}}`, metadata, policy, phase)
}

func TestUndeleteFailsWhileAVolumeIsInDanger(t *testing.T) {
	f := single(t, "castd")
	const patch = `kubectl patch pv disk -p`
	alive := claim("data", "")
	orphan := claim("data", `, "ownerReferences": [{"uid": "set"}]`)
	bound := volume("Delete", "Bound", "")
	f.create("namespaces/shop", "statefulsets/shop/set<lost")
	setClaim := func(value string) int64 {
		if revision := f.put(claimKey, value); value != "" {
			return revision
		}
		return f.delete(claimKey)
	}
	for _, c := range []struct{ claimThen, claimNow, volumeNow, failure string }{
		{alive, "", bound, ""},
		{alive, claim("data", marked), bound, ""},
		{alive, "", volume("Retain", "Released", ""), ""},
		{alive, "", volume("Delete", "Released", ""), patch},
		{alive, "", volume("Recycle", "Failed", ""), patch},
		{alive, "", volume("Retain", "Bound", marked), "stays terminating.*persistentvolumes/disk'"},
		{alive, "", sealed, patch},
		{alive, claim("copy", ""), bound, patch + ".*a copy"},
		{"", "", bound, patch},
		{"", "", sealed, patch},
		{claim("data", marked), claim("data", marked), bound, patch + ".*stays terminating"},
		{orphan, orphan, bound, patch + ".*without its owner"},
		{sealed, sealed + "changed", sealed, "cannot be decoded"},
	} {
		f.put(volumeKey, bound)
		moment := setClaim(c.claimThen)
		setClaim(c.claimNow)
		f.put(volumeKey, c.volumeNow)
		for _, flag := range []string{"", "--apply"} {
			result := f.shell.Try(t, fmt.Sprintf("castctl undelete --kubernetes ns/shop --at %d %s", moment, flag))
			harness.Equal(t, fmt.Sprint(c, result, " succeeds"), result.Code == 0, c.failure == "")
			matches(t, result.Stderr, c.failure)
		}
	}
}

func TestUndeleteOfAnOwnerJudgesClaimsThatItsMomentDoesNotShow(t *testing.T) {
	f := single(t, "castd")
	const owned = `, "ownerReferences": [{"uid": "set"}]`
	f.put(volumeKey, volume("Delete", "Bound", ""))
	moment := f.create("namespaces/shop", "statefulsets/shop/set", "clusterroles/role")
	f.fails(fmt.Sprint("castctl undelete --kubernetes clusterroles/role --at ", moment), "kubectl patch pv disk")
	f.delete("/registry/statefulsets/")
	undelete := fmt.Sprint("castctl undelete --kubernetes statefulsets/set -n shop --at ", moment)
	f.fails(undelete, "kubectl patch pv disk")
	f.put(claimKey, claim("data", owned+marked))
	f.fails(undelete, "kubectl patch pv disk.*stays terminating")
	f.put(claimKey, sealed)
	f.fails(fmt.Sprint("castctl undelete --kubernetes secrets/other -n shop --at ", f.create("secrets/shop/other")), "kubectl patch pv disk")
	f.fails(undelete, "cannot be decoded")
	f.put(claimKey, claim("data", owned))
	f.run("%s", undelete)
}

func TestCopyOfAnEncryptedOwnerKeepsNoClaim(t *testing.T) {
	f := single(t, "castd")
	const ownerKey = "/registry/configmaps/shop/db"
	f.create("namespaces/shop")
	f.put(ownerKey, sealed)
	moment := f.put(claimKey, claim("data", `, "ownerReferences": [{"uid": "db", "kind": "ConfigMap", "name": "db"}]`))
	f.run(undeleteShop+"--at %d", moment)
	f.put(volumeKey, volume("Delete", "Bound", ""))
	f.fails(fmt.Sprint(undeleteShop, "--at ", moment), "kubectl patch pv disk")
	f.delete(ownerKey)
	f.put(ownerKey, sealed+"copy")
	f.fails(fmt.Sprint(undeleteShop, "--at ", moment), "without its owner")
}

func TestUndeleteNamesDefinitionsThatItNeedsOrThatWereMarkedSince(t *testing.T) {
	f := single(t, "castd")
	f.terminate(definition)
	f.terminate(definition + ".earlier")
	moment := f.create("namespaces/shop", "example.com/widgets/shop/w")
	f.terminate(definition + ".later")
	failure := f.shell.Try(t, fmt.Sprint(undeleteShop, "--at ", moment)).Stderr
	matches(t, failure, "crd/widgets.example.com'.*crd/widgets.example.com.later'")
	harness.Equal(t, "an unrelated definition is named", strings.Contains(failure, "earlier"), false)
}

func TestVolumeReturnsWithRetainAndItsOtherFields(t *testing.T) {
	f := single(t, "castd")
	field := func(tag protowire.Number, value string) string {
		return string(protowire.AppendString(protowire.AppendTag(nil, tag, protowire.BytesType), value))
	}
	asProtobuf := func(policy string) string {
		// The length of the spec takes two bytes with Recycle, and one with Retain.
		spec := field(5, policy) + field(99, strings.Repeat("x", 116))
		return "k8s\x00" + field(1, field(1, "v1")) + field(2, field(1, field(5, "disk"))+field(2, spec)+"\x48\x07") + field(3, "")
	}
	const undelete = "castctl undelete --kubernetes pv/disk --apply"
	for old, want := range map[string]string{
		asProtobuf("Delete"):          asProtobuf("Retain"),
		asProtobuf("Recycle"):         asProtobuf("Retain"),
		volume("Delete", "Bound", ""): volume("Retain", "Bound", ""),
	} {
		f.put(volumeKey, old)
		f.delete(volumeKey)
		matches(t, f.run(undelete), "comes back with the reclaim policy Retain")
		harness.Equal(t, "the volume", f.valuesAt(volumeKey, 0)[volumeKey], want)
	}
	moment := f.put(volumeKey, sealed)
	f.delete(volumeKey)
	f.fails(fmt.Sprint(undelete, " --allow-unreadable --at ", moment), "recreated: 1.*kubectl patch pv disk")
}
