package startup

import (
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"testing"
	"unsafe"

	"castd.test/conformance/harness"
	"golang.org/x/sys/unix"
)

// errnoEnv makes the test binary run its arguments as a program whose optional calls fail with this number.
const errnoEnv = "CASTD_TEST_ERRNO"

// optionalCalls are the system calls that castd and its libraries can do without.
var optionalCalls = []uint32{
	unix.SYS_PREADV2, unix.SYS_FALLOCATE, unix.SYS_SYNC_FILE_RANGE, unix.SYS_FADVISE64, unix.SYS_MEMFD_CREATE,
	unix.SYS_STATX, unix.SYS_MADVISE, unix.SYS_PRCTL, unix.SYS_GETPRIORITY, unix.SYS_SETPRIORITY, unix.SYS_SYSINFO,
}

func init() {
	if errno, err := strconv.Atoi(os.Getenv(errnoEnv)); err == nil {
		panic(execFiltered(uint32(errno), os.Args[1:]))
	}
}

func execFiltered(errno uint32, args []string) error {
	// The first instruction loads the number of the call.
	filter := []unix.SockFilter{{Code: unix.BPF_LD | unix.BPF_W | unix.BPF_ABS}}
	for _, call := range optionalCalls {
		filter = append(filter,
			unix.SockFilter{Code: unix.BPF_JMP | unix.BPF_JEQ, K: call, Jf: 1},
			unix.SockFilter{Code: unix.BPF_RET, K: unix.SECCOMP_RET_ERRNO | errno})
	}
	filter = append(filter, unix.SockFilter{Code: unix.BPF_RET, K: unix.SECCOMP_RET_ALLOW})
	program := unix.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]}
	runtime.LockOSThread()
	if err := unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0); err != nil {
		return err
	}
	if _, _, err := unix.Syscall(unix.SYS_PRCTL, unix.PR_SET_SECCOMP, unix.SECCOMP_MODE_FILTER, uintptr(unsafe.Pointer(&program))); err != 0 {
		return err
	}
	return unix.Exec(args[0], args, os.Environ())
}

func TestFailingOptionalSystemCallsAreNoDiskFailure(t *testing.T) {
	if !harness.Shared(t).IsCastd() {
		t.Skip("etcd needs some of these calls")
	}
	self, err := os.Executable()
	harness.Fatal(t, err)
	for _, errno := range []unix.Errno{unix.ENOSYS, unix.EPERM, unix.EACCES, unix.EOPNOTSUPP, unix.EINVAL, unix.EINTR} {
		t.Run(unix.ErrnoName(errno), func(t *testing.T) {
			path := filepath.Join(t.TempDir(), "filtered")
			script := fmt.Sprintf("#!/bin/sh\n%s=%d exec '%s' '%s' \"$@\"\n", errnoEnv, errno, self, harness.Binary())
			harness.Fatal(t, os.WriteFile(path, []byte(script), 0o700))
			s, ctx := harness.StartBinary(t, path), harness.Context(t, 4*testTimeout)
			// Together more than a WAL segment.
			values := []string{"small"}
			for i := range 17 {
				values = append(values, strings.Repeat(string(rune('a'+i)), 1<<20))
			}
			c := s.Client(t)
			for key, value := range values {
				_, err := c.Put(ctx, strconv.Itoa(key), value)
				harness.Fatal(t, err)
			}
			// After a checkpoint and a restart, values are read from disk.
			_, err := c.Defragment(ctx, s.Addr)
			harness.Fatal(t, err)
			s.Stop(t)
			s.Restart(t)
			c = s.Client(t)
			for key, value := range values {
				found, err := c.Get(harness.Context(t, testTimeout), strconv.Itoa(key))
				harness.Fatal(t, err)
				harness.Equal(t, "the value is kept", len(found.Kvs) == 1 && string(found.Kvs[0].Value) == value, true)
			}
		})
	}
}
