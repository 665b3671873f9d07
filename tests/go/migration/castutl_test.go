package migration

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"castd.test/conformance/harness"
)

// castutl has the output and the exit codes of etcdutl.
func TestCastutlEqualsEtcdutl(t *testing.T) {
	s := harness.StartBinary(t, etcds(t)["3.7"])
	fill(t, s, 1000)
	snapshot := save(t, s)
	dir := t.TempDir()
	t.Chdir(dir)
	content, err := os.ReadFile(snapshot)
	harness.Fatal(t, err)
	files := map[string][]byte{
		"good.db":     content,
		"unhashed.db": content[:len(content)-32],
		"text.db":     []byte(strings.Repeat("not a database\n", 1000)),
	}
	flipped := append([]byte{}, content...)
	flipped[len(flipped)/2] ^= 1
	files["flipped.db"] = flipped
	etcdutl := harness.Etcdutl(t)
	for _, args := range []string{
		"snapshot status good.db", "snapshot status good.db -w table", "snapshot status good.db -w json",
		"snapshot status good.db -w fields", "snapshot status good.db -w protobuf", "snapshot status good.db -w other",
		"snapshot status", "snapshot status missing.db", "snapshot status text.db",
		"hashkv good.db", "hashkv good.db -w table", "hashkv good.db -w json", "hashkv good.db -w fields",
		"hashkv good.db --rev 12", "hashkv good.db --rev 5", "hashkv good.db --rev 5000",
		"snapshot restore", "snapshot restore missing.db --data-dir out", "snapshot restore good.db --data-dir out",
		"snapshot restore unhashed.db --data-dir out", "snapshot restore unhashed.db --data-dir out --skip-hash-check",
		"snapshot restore flipped.db --data-dir out", "snapshot restore good.db --data-dir full",
		"snapshot restore good.db --data-dir out --bump-revision 5", "snapshot restore good.db --data-dir out --mark-compacted",
		"snapshot restore good.db --data-dir out --name other",
		"snapshot restore good.db --data-dir out --initial-cluster default=http://1.1.1.1:2380",
		"snapshot restore good.db --data-dir out --unknown", "snapshot restore good.db --data-dir out --wal-dir full",
		"defrag", "migrate --data-dir out", "migrate --data-dir out --target-version 3.4",
		"migrate --data-dir out --target-version 2.9", "migrate --data-dir out --target-version x", "unknown", "snapshot restore good.db other.db", "-w other snapshot status good.db",
	} {
		t.Run(args, func(t *testing.T) {
			var results []string
			for _, program := range []string{etcdutl, castutl()} {
				// etcdutl writes to files that it only reads.
				harness.Fatal(t, os.RemoveAll("out"))
				harness.Fatal(t, os.MkdirAll(filepath.Join("full", "file"), 0o700))
				for name, content := range files {
					harness.Fatal(t, os.WriteFile(name, content, 0o600))
				}
				out, errors, code := try(t, program, strings.Fields(args)...)
				_, err := os.Stat(filepath.Join("out", "member", "snap"))
				results = append(results, normalise(out, errors, code, code == 0 && err == nil))
			}
			harness.Equal(t, "result", results[1], results[0])
		})
	}
}

var (
	logLine = regexp.MustCompile(`(?m)^\d{4}-\d\d-\d\dT.*\n`)
	usage   = regexp.MustCompile(`(?s)Usage:.*`)
)

// normalise removes the log, the help text and the repetition of errors. castutl's errors may say more
// than etcdutl's, and after an error it leaves no files.
func normalise(out, errors string, code int, exists bool) string {
	errors = usage.ReplaceAllString(logLine.ReplaceAllString(errors, ""), "")
	first, _, _ := strings.Cut(errors, "\n")
	first = strings.ReplaceAll(first, "castutl", "etcdutl")
	for _, known := range []string{"expected sha256", "invalid database"} {
		if strings.Contains(first, known) {
			first = known
		}
	}
	if strings.Contains(first, "is not a bbolt database") {
		first = "invalid database"
	}
	return strings.Join([]string{out, first, "exit", string(rune('0' + code%10)), map[bool]string{true: "written"}[exists]}, "|")
}

// A bit flip anywhere in a file is an error of the restore, which then leaves no data directory.
func TestDamagedSnapshotIsNotRestored(t *testing.T) {
	t.Parallel()
	s := harness.StartBinary(t, harness.Binary())
	fill(t, s, 1000)
	content, err := os.ReadFile(save(t, s))
	harness.Fatal(t, err)
	dir := t.TempDir()
	path, data := filepath.Join(dir, "damaged.db"), filepath.Join(dir, "data")
	refuse := func(content []byte, text string, flags ...string) {
		t.Helper()
		harness.Fatal(t, os.WriteFile(path, content, 0o600))
		_, errors, code := try(t, castutl(), append([]string{"snapshot", "restore", path, "--data-dir", data}, flags...)...)
		if code != 1 || !strings.Contains(errors, text) || !strings.Contains(errors, path) {
			t.Errorf("exit code %d, want %q:\n%s", code, text, errors)
		}
		if _, err := os.Stat(filepath.Join(data, "member")); err == nil {
			t.Error("there is a data directory")
		}
	}
	for at := 0; at < len(content); at += len(content) / 20 {
		damaged := append([]byte{}, content...)
		damaged[at] ^= 4
		refuse(damaged, "expected sha256")
	}
	refuse(content[:len(content)-4096], "expected sha256")
	refuse(content[:len(content)/2], "is damaged at offset", "--skip-hash-check")
	refuse(nil, "is not a bbolt database", "--skip-hash-check")
}
