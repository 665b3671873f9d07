package archive

import (
	"crypto/tls"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"castd.test/conformance/harness"
)

// serveArchive offers the directory `archive` for reading at $S3, with TLS. `intercept` may answer a request itself.
func (f *fixture) serveArchive(intercept func(http.ResponseWriter, *http.Request) bool) {
	var listing atomic.Pointer[[]os.DirEntry]
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if intercept(w, r) {
			return
		}
		query := r.URL.Query()
		if !query.Has("list-type") {
			http.ServeFile(w, r, f.path(r.URL.Path))
			return
		}
		prefix, first := query.Get("prefix"), 0
		if _, err := fmt.Sscan(query.Get("continuation-token"), &first); err != nil {
			entries, _ := os.ReadDir(f.path("archive/" + prefix))
			listing.Store(&entries)
		}
		entries := (*listing.Load())[first:]
		fmt.Fprint(w, "<ListBucketResult>")
		if len(entries) > 1000 {
			fmt.Fprintf(w, "<NextContinuationToken>%d</NextContinuationToken>", first+1000)
		}
		for _, entry := range entries[:min(1000, len(entries))] {
			if entry.IsDir() {
				fmt.Fprintf(w, "<CommonPrefixes><Prefix>%s/</Prefix></CommonPrefixes>", entry.Name())
			} else if info, err := entry.Info(); err == nil {
				fmt.Fprintf(w, "<Contents><Key>%s</Key><Size>%d</Size><LastModified>%s</LastModified></Contents>",
					prefix+entry.Name(), info.Size(), info.ModTime().Format(time.RFC3339))
			}
		}
		fmt.Fprint(w, "</ListBucketResult>")
	}))
	authority, err := harness.NewAuthority(f.t.TempDir())
	harness.Fatal(f.t, err)
	files, err := authority.Issue("bucket", nil)
	harness.Fatal(f.t, err)
	certificate, err := tls.LoadX509KeyPair(files.CertFile, files.KeyFile)
	harness.Fatal(f.t, err)
	server.TLS = &tls.Config{Certificates: []tls.Certificate{certificate}}
	server.StartTLS()
	f.t.Cleanup(server.Close)
	f.set("S3=s3://archive", "AWS_CA_BUNDLE="+authority.CAFile, "AWS_ENDPOINT_URL="+server.URL, "AWS_ACCESS_KEY_ID=id", "AWS_SECRET_ACCESS_KEY=secret")
}

func TestReadersWaitForTheBucket(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name   string
		status int
		outage time.Duration
		error  string
	}{
		{"busy", 503, 45 * time.Second, ""},
		{"reset", 0, 5 * time.Second, ""},
		{"down", 503, time.Hour, "Error: cannot use the archive.*503"},
		{"forbidden", 403, time.Hour, "^Error: cannot use the archive.*403"},
	} {
		t.Run(c.name, func(t *testing.T) {
			f := single(t, "castd")
			a := f.startArchiver("")
			a.waitFor("revision", f.put("k", ""))
			a.stop()
			began := sync.OnceValue(time.Now)
			f.serveArchive(func(w http.ResponseWriter, r *http.Request) bool {
				if !strings.HasSuffix(r.URL.Path, ".segment") || time.Since(began()) > c.outage {
					return false
				}
				if c.status == 0 {
					panic(http.ErrAbortHandler)
				}
				w.WriteHeader(c.status)
				return true
			})
			f.set("URL=s3://archive")
			f.fails("AWS_CA_BUNDLE= "+restore, "^Error: .*certificate")
			if c.error == "" {
				harness.Equal(t, "revision", f.restore("").Revision, 2)
			} else {
				f.fails(restore, c.error)
			}
		})
	}
}

// The retention deletes all that a reader has listed, before its first request for a base.
func TestReadersGoOnBesideTheRetention(t *testing.T) {
	t.Parallel()
	for command, output := range map[string]string{
		"archive verify $S3":                    "faults: 0",
		"archive restore $S3 --output a.db":     "Saved revision 3",
		"history k --archive $S3":               "^2 - PUT[^\n]*\n3 - DELETE[^\n]*\n$",
		"undelete k --from-rev 1 --archive $S3": "to recreate: 1",
	} {
		t.Run(strings.Split(command, " $")[0], func(t *testing.T) {
			f := single(t, "castd")
			f.put("k", "")
			f.startArchiver("").stop()
			f.run("cp -a archive listed; castctl del k")
			a := f.startArchiver("--base-interval 1ms --retention 1ms")
			a.waitForLog("deleted expired objects.*before.:3")
			a.stop()
			f.run("mv archive later; mv listed archive")
			var once sync.Once
			f.serveArchive(func(_ http.ResponseWriter, r *http.Request) bool {
				if strings.HasSuffix(r.URL.Path, ".base") {
					once.Do(func() { f.run("rm -r archive; mv later archive") })
				}
				return false
			})
			matches(t, f.run("castctl %s", command), output)
		})
	}
}

func TestEndedChainsKeepOnlyTheirVerifiedLastState(t *testing.T) {
	f := single(t, "castd")
	var states []string
	for i := range 2 {
		f.startArchiver("").stop()
		f.put("k", "between two bases")
		a := f.startArchiver("--base-interval 1ms")
		a.waitForLog("saved a base")
		a.stop()
		f.put("k", fmt.Sprint("last ", i))
		f.startArchiver("").stop()
		states = append(states, keysAt(t, f.client, 0))
		f.put("k", "")
		f.run("castctl compaction %d", f.put("k", ""))
	}
	f.startArchiver("").stop()
	before := f.chains()
	segments, err := filepath.Glob(f.path("archive/" + before[1].ID + "/*.segment"))
	harness.Fatal(t, err)
	harness.Fatal(t, os.Truncate(slices.Max(segments), 70))
	// Neither an object nor a temporary file can be written.
	f.set("TMPDIR=/nonexistent")
	f.serveArchive(func(w http.ResponseWriter, r *http.Request) bool {
		if r.Method == http.MethodDelete {
			_ = os.Remove(f.path(r.URL.Path))
		} else if r.Method != http.MethodGet {
			w.WriteHeader(http.StatusForbidden)
		}
		return r.Method != http.MethodGet
	})
	// This bucket has no DeleteObjects.
	f.set("URL=s3://archive")
	a := f.launchArchiver("--retention 1ms --expire-ended-chains")
	a.waitForLog("deleted expired objects.*" + before[0].ID)
	a.waitForLog("retention.*is damaged")
	a.kill()
	harness.Equal(t, "bases", [2]int{f.chains()[0].Bases, f.chains()[1].Bases}, [2]int{1, before[1].Bases})
	f.restore("--chain " + before[0].ID)
	harness.Equal(t, "last state", keysAt(t, f.serveBackup("castd").Client(t), 0), states[0])
}
