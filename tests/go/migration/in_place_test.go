package migration

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"castd.test/conformance/harness"
)

// script returns a program with this text.
func script(t *testing.T, dir, text string) string {
	file, err := os.CreateTemp(dir, "script")
	harness.Fatal(t, err)
	harness.Fatal(t, file.Close())
	// Written by another process: a file that this one has open cannot be executed.
	run(t, "sh", "-c", `printf '#!/bin/sh\n%s\n' "$1" >"$0.sh" && chmod 755 "$0.sh"`, file.Name(), text)
	return file.Name() + ".sh"
}

// restart starts a member with another program, writes a key, and stops the member.
func restart(t *testing.T, s *harness.Server, program string, keys *int64) {
	t.Helper()
	s.UseBinary(program)
	s.Restart(t)
	c := s.SingleClient(t)
	written, err := c.Put(harness.Context(t, testTimeout), fmt.Sprint(*keys), "value")
	harness.Fatal(t, err)
	*keys++
	harness.Equal(t, "revision", written.Header.Revision, *keys+1)
	s.Stop(t)
}

func TestExportInPlaceWorksInEachLayout(t *testing.T) {
	t.Parallel()
	for _, layout := range layouts {
		t.Run(layout.name, func(t *testing.T) {
			t.Parallel()
			etcd := harness.Etcd(t, "3.7")
			s, other, keys := harness.StartBinary(t, etcd, harness.FastFlags...), t.TempDir(), int64(0)
			s.Stop(t)
			variables := fmt.Sprintf("D=%s O=%s\n", s.DataDir(), other)
			run(t, "sh", "-ec", variables+layout.arrange)
			inLayout := func(program string) string { return layout.program(t, variables, program) }
			for range 2 {
				restart(t, s, inLayout(harness.Binary()), &keys)
				wantText(t, run(t, inLayout(castutl()), "export", "--in-place", "--data-dir", s.DataDir()), "--quota-backend-bytes=")
				restart(t, s, inLayout(etcd), &keys)
			}
			kept := run(t, "find", s.DataDir(), other, "-name", "manifest")
			wantText(t, kept, "snap.castd/manifest", "snap.castd.2/manifest")
		})
	}
}

func wantText(t *testing.T, text string, parts ...string) {
	t.Helper()
	for _, part := range parts {
		if !strings.Contains(text, part) {
			t.Fatalf("%q is missing in:\n%s", part, text)
		}
	}
}

// The data directory is in a directory of root, as /var/lib/etcd is.
func TestDocumentedWayBackWorksAsTheUserOfTheMember(t *testing.T) {
	t.Parallel()
	if os.Geteuid() != 0 {
		t.Skip("only root can change the user")
	}
	commands := harness.Manual(t, "docs/MIGRATION.md", "Move back to etcd")
	s, keys := harness.StartBinary(t, harness.Etcd(t, "3.7"), harness.FastFlags...), int64(0)
	s.Stop(t)
	dir := filepath.Dir(s.DataDir())
	run(t, "install", "-t", dir, harness.Binary(), castutl(), harness.Etcd(t, "3.7"))
	run(t, "sh", "-ec", `chmod 755 "$0"; chown -R 65534:65534 "$1"`, dir, s.DataDir())
	asUser := func(program string) string {
		return script(t, dir, fmt.Sprintf(`PATH=%s:$PATH exec setpriv --reuid 65534 --regid 65534 --clear-groups %s "$@"`, dir, program))
	}
	commands = strings.ReplaceAll(commands, "/var/lib/etcd/default", s.DataDir())
	for _, shell := range []string{asUser("sh"), script(t, dir, "PATH="+dir+`:$PATH exec sh "$@"`)} {
		restart(t, s, asUser("castd"), &keys)
		run(t, shell, "-ec", commands)
		restart(t, s, asUser(filepath.Base(harness.Etcd(t, "3.7"))), &keys)
	}
	restart(t, s, asUser("castd"), &keys)
}

// Each step of the export ends with an fsync.
func TestExportInPlaceSurvivesAKillAtEachStep(t *testing.T) {
	t.Parallel()
	etcd := harness.Etcd(t, "3.7")
	s, keys := harness.StartBinary(t, etcd, harness.FastFlags...), int64(0)
	s.Stop(t)
	export := []string{"export", "--in-place", "--data-dir", s.DataDir()}
	for step := 1; ; step++ {
		run(t, "sh", "-c", `rm -rf "$0"/member/*.castd*`, s.DataDir())
		restart(t, s, harness.Binary(), &keys)
		kill := []string{"-o", os.DevNull, fmt.Sprint("--inject=fsync:signal=KILL:when=", step), castutl()}
		if _, _, code := try(t, "strace", append(kill, export...)...); code == 0 {
			harness.Equal(t, "the export has many steps", step > 15, true)
			return
		}
		// An etcd that is started too early exits, or has all keys.
		s.UseBinary(etcd)
		s.Launch(t)
		if serves(t, s) == nil {
			s.Stop(t)
			restart(t, s, etcd, &keys)
		}
		// Otherwise the next start of castd finds the interrupted export.
		if step%2 == 0 {
			run(t, castutl(), export...)
			restart(t, s, etcd, &keys)
		}
	}
}

func TestExportOnAFullDiskLeavesNoFiles(t *testing.T) {
	t.Parallel()
	s, keys := harness.StartAlone(t, harness.FastFlags...), int64(0)
	s.Stop(t)
	output := filepath.Join(t.TempDir(), "out")
	for flag, dir := range map[string]string{"--in-place": s.DataDir() + "/member/snap/snap.export", "--output=" + output: output + ".partial/member/snap"} {
		_, text, code := try(t, "strace", "-o", os.DevNull, "-P", dir+"/db", "--inject=write:error=ENOSPC", castutl(), "export", "--data-dir", s.DataDir(), flag)
		harness.Equal(t, "exit code", code, 1)
		wantText(t, text, "No space left")
		harness.Equal(t, "files", run(t, "find", s.DataDir(), filepath.Dir(output), "-name", "*.export*", "-o", "-name", "out*"), "")
		restart(t, s, harness.Binary(), &keys)
	}
}

// With this flag, etcd drops the entries beyond the commit index in the log.
func TestForcedNewClusterOfEtcdHasTheLastWriteOfCastd(t *testing.T) {
	t.Parallel()
	for members, stop := range map[int]func(*harness.Server, testing.TB){1: (*harness.Server).Kill, 2: (*harness.Server).Stop} {
		cluster := harness.StartClusterOf(t, harness.Binary(), members)
		s, keys := cluster.Leader(t), int64(1)
		_, err := s.SingleClient(t).Put(harness.Context(t, testTimeout), "last", "")
		harness.Fatal(t, err)
		// Otherwise a transfer of the leadership would write the commit index.
		for _, follower := range cluster.Followers(t) {
			follower.Kill(t)
		}
		stop(s, t)
		run(t, castutl(), "export", "--in-place", "--data-dir", s.DataDir())
		s.SetFlags("--force-new-cluster")
		restart(t, s, harness.Etcd(t, "3.7"), &keys)
	}
}

func TestSecondExportForAnOlderEtcdIsRefused(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t, harness.FastFlags...)
	s.Stop(t)
	export := []string{"export", "--in-place", "--data-dir", s.DataDir()}
	run(t, castutl(), export...)
	_, text, code := try(t, castutl(), append(export, "--etcd-version", "3.5")...)
	harness.Equal(t, "exit code", code, 1)
	wantText(t, text, "has files for etcd 3.7.0 already")
}

// etcd creates the directories of users and roles by paths with a slash at the end.
func TestV2RoleOfEtcdSurvivesTheWayBack(t *testing.T) {
	t.Parallel()
	etcd := harness.Etcd(t, "3.5")
	s := harness.StartBinary(t, etcd, append([]string{"--enable-v2"}, harness.FastFlags...)...)
	_, err := s.Request("PUT", "/v2/auth/roles/reader", `{"role":"reader"}`)
	harness.Fatal(t, err)
	s.Stop(t)
	s.UseBinary(harness.Binary())
	s.Restart(t)
	backup := save(t, s)
	s.Stop(t)
	run(t, castutl(), "snapshot", "restore", backup, "--data-dir", backup+".restored")
	run(t, castutl(), "export", "--in-place", "--data-dir", s.DataDir())
	s.UseBinary(etcd)
	s.Restart(t)
	roles, err := s.Get("/v2/auth/roles")
	harness.Fatal(t, err)
	wantText(t, roles.Body, `"role":"reader"`)
}

func TestMigrateForAnOlderEtcdNamesTheExport(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t, harness.FastFlags...)
	s.Stop(t)
	run(t, castutl(), "migrate", "--data-dir", s.DataDir(), "--target-version", "3.7")
	_, text, code := try(t, castutl(), "migrate", "--data-dir", s.DataDir(), "--target-version", "3.6")
	harness.Equal(t, "exit code", code, 1)
	run(t, castutl(), strings.Fields(regexp.MustCompile(`'castutl (export.*)'`).FindStringSubmatch(text)[1])...)
	restart(t, s, harness.Etcd(t, "3.6"), new(int64))
}

func TestMigrateToALaterVersionNamesTheVersionsThatItTakes(t *testing.T) {
	t.Parallel()
	_, text, code := try(t, castutl(), "migrate", "--data-dir", t.TempDir(), "--target-version", "3.8")
	harness.Equal(t, "exit code", code, 1)
	harness.Equal(t, "versions", regexp.MustCompile(`3\.\d to 3\.\d`).FindString(text), "3.5 to 3.7")
}

func TestMigrateFindsADedicatedWALDirectory(t *testing.T) {
	t.Parallel()
	wal := "--wal-dir=" + filepath.Join(t.TempDir(), "wal")
	s := harness.StartAlone(t, append([]string{wal}, harness.FastFlags...)...)
	s.Stop(t)
	run(t, castutl(), "migrate", "--data-dir", s.DataDir(), wal, "--target-version", "3.7")
}

func TestRestoreTakesAWALDirectoryInsideTheDataDirectory(t *testing.T) {
	t.Parallel()
	c := harness.StartCluster(t, 1, harness.FastFlags...)
	s := c.Members[0]
	backup := s.Backup(t)
	for _, dir := range []string{"member/wal", "member/wal/", "./member/log", "wal"} {
		flag := "--wal-dir=" + s.DataDir() + "/" + dir
		c.Restore(t, backup, []string{castutl()}, flag)
		s.SetFlags(append([]string{flag}, harness.FastFlags...)...)
		restart(t, s, harness.Binary(), new(int64))
	}
}
