package damagedfiles

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"math/rand"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
)

const (
	pageBytes = 4096
	lastValue = "the value of the last fsync"
)

// A state has each key, lease and user of a member.
type state map[string]string

func readState(t *testing.T, conn *grpc.ClientConn) (int64, state, error) {
	ctx := harness.Context(t, limit)
	once := grpc.WaitForReady(false)
	all, keysErr := pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}, once)
	leases, leasesErr := pb.NewLeaseClient(conn).LeaseLeases(ctx, &pb.LeaseLeasesRequest{}, once)
	user, userErr := pb.NewAuthClient(conn).UserGet(ctx, &pb.AuthUserGetRequest{Name: "ann"}, once)
	found := state{"roles of ann": fmt.Sprint(user.GetRoles())}
	for _, kv := range all.GetKvs() {
		found[string(kv.Key)] = fmt.Sprint(kv.CreateRevision, kv.ModRevision, kv.Version, kv.Lease, " ", string(kv.Value))
	}
	for _, lease := range leases.GetLeases() {
		found[fmt.Sprint("lease ", lease.ID)] = "granted"
	}
	return all.GetHeader().GetRevision(), found, errors.Join(keysErr, leasesErr, userErr)
}

// A past is the directory of a killed member, and the member's state at each revision.
type past struct {
	dir    string
	states map[int64]state
	last   int64
	// restored has the checksums and reports of the snapshots that were checked already.
	restored map[string]bool
}

func generatePast(t *testing.T, random *rand.Rand) *past {
	s, shell := start(t)
	shell.Run(t, "castctl user add ann:x; castctl role add reader; castctl user grant-role ann reader")
	client, conn, ctx := s.Client(t), s.Conn(t), harness.Context(t, limit)
	p := &past{dir: s.DataDir(), states: map[int64]state{}, restored: map[string]bool{}}
	record := func(_ any, err error) {
		harness.Fatal(t, err)
		revision, found, err := readState(t, conn)
		harness.Fatal(t, err)
		p.states[revision], p.last = found, revision
	}
	lease, err := client.Grant(ctx, 36_000)
	harness.Fatal(t, err)
	revoked, err := client.Grant(ctx, 36_000)
	harness.Fatal(t, err)
	record(client.Put(ctx, "revoked", "v", clientv3.WithLease(revoked.ID)))
	write := func(count int) {
		for range count {
			key := fmt.Sprint("k", random.Intn(40))
			value := strings.Repeat(fmt.Sprintf("%x", random.Uint32()), harness.Pick(random, 0, 1, 30, 300))
			put := clientv3.OpPut(key, value, clientv3.WithLease(harness.Pick(random, 0, lease.ID)))
			when := func(condition clientv3.Cmp, op clientv3.Op) clientv3.Op {
				return clientv3.OpTxn([]clientv3.Cmp{condition}, []clientv3.Op{clientv3.OpPut("other", value), op}, nil)
			}
			record(client.Do(ctx, harness.Pick(random, put, put, put, put, clientv3.OpDelete(key),
				when(clientv3.Compare(clientv3.Value(key), ">", "8"), put),
				when(clientv3.Compare(clientv3.Version(key), ">", 0), clientv3.OpPut(key, "", clientv3.WithIgnoreValue())))))
		}
	}
	write(40)
	checkpoint(t, s)
	write(40)
	checkpoint(t, s)
	write(15)
	record(client.Compact(ctx, 2+random.Int63n(p.last/2)))
	fillSegment(t, s)
	record(client.Revoke(ctx, revoked.ID))
	write(15)
	record(client.Put(ctx, "last", lastValue))
	s.Kill(t)
	return p
}

// damage changes a file at one of its used bytes. It tells whether the last fsync of the log is hit.
func damage(t *testing.T, random *rand.Rand, path, kind string) (hitsLastFsync bool) {
	content, err := os.ReadFile(path)
	harness.Fatal(t, err)
	lastValueAt := bytes.Index(content, []byte(lastValue))
	// The headers of a record and its request are shorter than this.
	const headerBytesMax = 100
	at := 0
	if bytes.Count(content, []byte{0}) < len(content) {
		for at = random.Intn(len(content)); content[at] == 0; {
			at = random.Intn(len(content))
		}
	} else {
		content = append(content, 0)
	}
	t.Log("byte ", at)
	switch kind {
	case "flip":
		content[at] ^= byte(1 + random.Intn(255))
	case "zero":
		start := at - at%pageBytes
		at = min(start+pageBytes, len(content))
		clear(content[start:at])
	case "cut":
		content = content[:at]
		at = -headerBytesMax
	case "delete":
		harness.Fatal(t, os.Remove(path))
		return lastValueAt >= 0
	}
	harness.Fatal(t, os.WriteFile(path, content, 0o600))
	return lastValueAt >= 0 && at > lastValueAt-headerBytesMax
}

func (p *past) wantState(t *testing.T, revision int64, got state, lostKeys [][]string) {
	t.Helper()
	want := maps.Clone(p.states[revision])
	for _, key := range lostKeys {
		harness.Equal(t, "the lost key "+key[1]+" has existed", want[key[1]] != "", true)
		delete(want, key[1])
	}
	if !maps.Equal(got, want) {
		t.Fatalf("revision %d:\ngot  %.50s\nwant %.50s", revision, got, want)
	}
}

func (p *past) checkSalvage(t *testing.T, shell *harness.Shell, mayBeEarlier bool) {
	const list = "find $DATA -printf '%p %s %T@ %C@\n'"
	before := shell.Run(t, list).Stdout
	result := shell.Try(t, salvage)
	t.Log(result.Stdout, result.Stderr)
	harness.Equal(t, "the directory", shell.Run(t, list).Stdout, before)
	if result.Code != 0 && result.Code != partial {
		harness.Equal(t, "exit code", result.Code, 1)
		harness.Matches(t, result.Stderr, "manifest|/db is damaged|blocks-.*(in the keys|it is missing|is truncated)")
		harness.Matches(t, result.Stderr, "members, users or keys cannot be read.*replace this member.*restore a backup\n")
		return
	}
	revision, err := strconv.ParseInt(regexp.MustCompile(`Reached revision (\d+)`).FindStringSubmatch(result.Stdout)[1], 10, 64)
	harness.Fatal(t, err)
	lostKeys := regexp.MustCompile(`Lost: key "(.*)"`).FindAllStringSubmatch(result.Stdout, -1)
	if len(lostKeys) > 0 || revision < p.last && !mayBeEarlier {
		harness.Equal(t, "exit code", result.Code, partial)
	}
	outcome := fmt.Sprint(shell.Run(t, "md5sum s.db").Stdout, revision, lostKeys)
	if p.restored[outcome] {
		return
	}
	p.restored[outcome] = true
	snapshot := shell.Dir + "/s.db"
	for _, s := range []*harness.Server{restoreInCastd(t, snapshot), restore(t, harness.Etcd(t, "3.7"), harness.Etcdutl(t), snapshot)} {
		restored, found, err := readState(t, s.Conn(t))
		harness.Fatal(t, err)
		harness.Equal(t, "restored revision", restored, revision)
		p.wantState(t, revision, found, lostKeys)
	}
}

func (p *past) checkMember(t *testing.T, s *harness.Server, mayBeEarlier bool) {
	s.Launch(t)
	harness.Eventually(t, limit, "the member serves or exits", func() error {
		if s.Exited() || strings.Contains(s.Log(t), "ready to serve client requests") {
			return nil
		}
		return errors.New("it is starting")
	})
	revision, found, err := readState(t, s.Conn(t))
	if err != nil {
		harness.Equal(t, "exit code", s.WaitForExit(t).ExitCode(), 1)
		harness.Matches(t, s.Log(t), waysOut)
		return
	}
	if !mayBeEarlier {
		harness.Equal(t, "revision", revision, p.last)
	}
	p.wantState(t, revision, found, nil)
}

func TestGeneratedDamageGivesATrueStateOrAnError(t *testing.T) {
	t.Parallel()
	harness.EachSeed(t, harness.ShortOrFull(1, 20), func(t *testing.T, random *rand.Rand) {
		p := generatePast(t, random)
		files := harness.NewShell(t).Run(t, "find "+p.dir+" -type f -printf '%P\n' | sort").Stdout
		for _, file := range strings.Fields(files) {
			for _, kind := range []string{"flip", "zero", "cut", "delete"} {
				random := rand.New(rand.NewSource(random.Int63()))
				t.Run(file+"/"+kind, func(t *testing.T) {
					s := harness.PrepareCluster(t, 1).Members[0]
					shell := harness.NewShell(t, "DATA="+s.DataDir())
					shell.Run(t, "cp -aT --sparse=always "+p.dir+" $DATA")
					hitsLastFsync := damage(t, random, filepath.Join(s.DataDir(), file), kind)
					p.checkSalvage(t, shell, hitsLastFsync && kind != "flip")
					p.checkMember(t, s, hitsLastFsync)
					isNamed := strings.HasSuffix(file, ".wal") || strings.HasSuffix(file, "manifest")
					if isNamed && kind != "delete" && s.Exited() {
						harness.Matches(t, s.Log(t), `"level":"fatal".*(\.wal|manifest)`)
					}
				})
			}
		}
	})
}
