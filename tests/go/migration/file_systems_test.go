package migration

import (
	"fmt"
	"math/rand"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"castd.test/conformance/harness"
)

// site is a stopped member with one key, whose files belong to a user other than root.
type site struct {
	*harness.Server
	dir string
}

const asUser = "setpriv --reuid 65534 --regid 65534 --clear-groups "

// newSite has the files of "etcd" or "castd", which reset brings back.
func newSite(t *testing.T, program string) site {
	if os.Geteuid() != 0 {
		t.Skip("only root can change the user")
	}
	server := harness.StartBinary(t, harness.Etcd(t, "3.7"), "--heartbeat-interval=5", "--election-timeout=50")
	s := site{server, filepath.Dir(server.DataDir())}
	_, err := s.SingleClient(t).Put(harness.Context(t, testTimeout), "key", "value")
	harness.Fatal(t, err)
	s.shell(t, fmt.Sprintf("cp %q %q .; cp %q etcd; cp %q backup", harness.Binary(), castutl(), harness.Etcd(t, "3.7"), s.Backup(t)))
	s.Stop(t)
	s.shell(t, "chown -R 65534:65534 .")
	s.wantKey(t, program)
	s.shell(t, "cp -a --sparse=always data saved")
	return s
}

func (s site) shell(t *testing.T, commands string) string {
	return run(t, "sh", "-ec", `cd "$0"; `+commands, s.dir)
}

func (s site) reset(t *testing.T) { s.shell(t, "rm -rf data server.log trace; cp -a saved data") }

func (s site) wantKey(t *testing.T, program string) {
	t.Helper()
	s.UseBinary(script(t, s.dir, "exec "+asUser+s.dir+"/"+program+` "$@"`))
	s.Restart(t)
	found, err := s.SingleClient(t).Get(harness.Context(t, testTimeout), "key")
	harness.Fatal(t, err)
	harness.Equal(t, "keys", found.Count, 1)
	s.Kill(t)
}

// advised returns the program that the output of a failed command names.
func advised(t *testing.T, output string) string {
	match := regexp.MustCompile(`(etcd|castd) can start on it`).FindStringSubmatch(output)
	if match == nil {
		t.Fatalf("no program is named in:\n%s", output)
	}
	return match[1]
}

// Each conversion runs behind a prefix of its command, and returns the program that must then have the key.
var conversions = []struct {
	name, from string
	convert    func(t *testing.T, s site, prefix string) string
}{
	{"move", "etcd", func(t *testing.T, s site, prefix string) string {
		s.UseBinary(script(t, s.dir, "exec "+prefix+s.dir+`/castd "$@"`))
		s.Launch(t)
		if serves(t, s.Server) != nil && !strings.Contains(s.Log(t), "took over the data of etcd") {
			return advised(t, s.Log(t))
		}
		s.Kill(t)
		return "castd"
	}},
	{"export", "castd", func(t *testing.T, s site, prefix string) string {
		if _, output, code := try(t, "sh", "-c", prefix+s.dir+"/castutl export --in-place --data-dir "+s.DataDir()); code != 0 {
			harness.Equal(t, "exit code after "+output, code, 1)
			return advised(t, output)
		}
		return "etcd"
	}},
	{"restore", "castd", func(t *testing.T, s site, prefix string) string {
		s.shell(t, "rm -r data")
		restore := fmt.Sprintf("%s/castutl snapshot restore %[1]s/backup --data-dir %[1]s/data", s.dir)
		if _, output, code := try(t, "sh", "-c", prefix+restore); code != 0 {
			wantText(t, output, "repeat the restore before castd starts")
			s.shell(t, restore)
		}
		s.shell(t, "chown -R 65534:65534 data")
		return "castd"
	}},
}

// faults returns options of strace that each fail one call of a trace. Of the reads and writes of a file, two fail.
func faults(trace, dir string) (options []string) {
	counts, seen := map[string]int{}, map[string]bool{}
	line := regexp.MustCompile(`(?m)^(\d+) +(\w+)\(.*?["<](` + regexp.QuoteMeta(dir) + `/(?:data|backup)[^">]*)`)
	for _, match := range line.FindAllStringSubmatch(trace, -1) {
		thread, call, path := match[1], match[2], match[3]
		counts[thread+call+path]++
		n := counts[thread+call+path]
		option := fmt.Sprintf("-P %s --inject=%s:error=EIO:when=%d", path, call, n)
		isRepeated := n > 2 && regexp.MustCompile(`^(p?(read|write)(64)?|fcntl)$`).MatchString(call)
		if call != "execve" && call != "close" && !isRepeated && !seen[option] {
			options, seen[option] = append(options, option), true
		}
	}
	return options
}

func TestConversionWithAFailedSystemCallLeavesAProgramThatStarts(t *testing.T) {
	t.Parallel()
	for _, c := range conversions {
		for seed, user := range []string{"", asUser} {
			t.Run(c.name+[]string{" as root", " as user"}[seed], func(t *testing.T) {
				t.Parallel()
				s := newSite(t, c.from)
				strace := user + "strace -Dfy -o " + s.dir + "/trace "
				s.wantKey(t, c.convert(t, s, strace))
				all := faults(s.shell(t, "cat trace"), s.dir)
				harness.Equal(t, "it makes many calls", len(all) > 100, true)
				rand.New(rand.NewSource(int64(seed))).Shuffle(len(all), func(a, b int) { all[a], all[b] = all[b], all[a] })
				if !harness.IsFull() {
					all = all[:3]
				}
				for _, fault := range all {
					t.Run(strings.ReplaceAll(fault, s.dir, ""), func(t *testing.T) {
						defer s.Kill(t)
						s.reset(t)
						s.wantKey(t, c.convert(t, s, strace+fault+" "))
					})
				}
			})
		}
	}
}

// overlayfs cannot rename the directories of an image.
func TestConversionWorksInALowerLayer(t *testing.T) {
	t.Parallel()
	for _, c := range conversions[:2] {
		s := newSite(t, c.from)
		s.shell(t, `mkdir layers; mount -t tmpfs none layers`)
		defer s.shell(t, "umount -l layers")
		s.shell(t, `mkdir layers/upper layers/work; chown 65534 layers/upper
			mount -t overlay -o lowerdir=saved,upperdir=layers/upper,workdir=layers/work,redirect_dir=off none data`)
		defer s.shell(t, "umount -l data")
		program := c.convert(t, s, asUser)
		harness.Equal(t, "the files are converted", program != c.from, true)
		s.wantKey(t, program)
		s.wantKey(t, "castd")
	}
}

// NFS refuses an exclusive lock on a file that is open only for reading.
func TestMoveTakesOnlyASharedLockOnTheDatabase(t *testing.T) {
	t.Parallel()
	s := newSite(t, "etcd")
	conversions[0].convert(t, s, fmt.Sprintf("strace -Df -o %s/trace -P %[1]s/data/member/snap/db --trace=flock ", s.dir))
	harness.Equal(t, "locks", s.shell(t, "grep -Eo 'LOCK_(SH|EX)' trace | uniq"), "LOCK_SH\n")
}

func TestInterruptedMoveSurvivesAStartWithoutItsLog(t *testing.T) {
	t.Parallel()
	s := newSite(t, "etcd")
	flags := " " + strings.Join(s.Flags(), " ")
	s.shell(t, "! strace -fo trace -P "+s.DataDir()+"/member/snap/snap.import --inject=/^rename:signal=KILL ./castd"+flags)
	s.shell(t, "! ./castd"+flags+" --wal-dir unmounted")
	s.wantKey(t, "castd")
}

func TestExportAsRootFindsTheUserInADirectoryOfRoot(t *testing.T) {
	t.Parallel()
	s := newSite(t, "castd")
	s.shell(t, "chown root data/member/snap; chmod 770 data/member/snap; ./castutl export --in-place --data-dir data")
	s.wantKey(t, "etcd")
}

// The second sync of the directory follows the rename from which on a move is completed, not undone.
func TestMoveWhoseCommitIsNotSyncedIsCompleted(t *testing.T) {
	t.Parallel()
	s := newSite(t, "etcd")
	fault := "strace -Dfo /dev/null -P " + s.DataDir() + "/member/snap --inject=fsync:error=EIO:when=2 "
	s.wantKey(t, conversions[0].convert(t, s, fault))
}
