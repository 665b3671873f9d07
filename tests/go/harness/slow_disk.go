package harness

import (
	"fmt"
	"os/exec"
	"runtime"
	"sync"
	"testing"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

// Hung is the fsync time of a disk that does not answer.
const Hung = 24 * time.Hour

// slowDisk delays all fsyncs of a server, which may be etcd. A seccomp filter reports them to this process.
// Unlike strace, the filter does not slow down the server's other system calls.
type slowDisk struct {
	mu    sync.Mutex
	delay time.Duration
	// changed is closed when the delay changes.
	changed chan struct{}
}

// StartOnSlowDisks starts a prepared cluster whose members support SetFsyncTime.
func (c *Cluster) StartOnSlowDisks(t testing.TB) {
	t.Helper()
	for _, s := range c.Members {
		s.disk = &slowDisk{changed: make(chan struct{})}
		t.Cleanup(func() { SetFsyncTime(0, s) })
	}
	c.StartAll(t)
}

// SetFsyncTime adds a delay to each later fsync of the servers, and lets their waiting fsyncs go on.
func SetFsyncTime(delay time.Duration, servers ...*Server) {
	for _, s := range servers {
		s.disk.mu.Lock()
		close(s.disk.changed)
		s.disk.changed = make(chan struct{})
		s.disk.delay = delay
		s.disk.mu.Unlock()
	}
}

func (d *slowDisk) wait() {
	d.mu.Lock()
	changed := d.changed
	delay := d.delay
	d.mu.Unlock()
	select {
	case <-changed:
	case <-time.After(delay):
	}
}

// start starts a process from a new thread, whose filter the process inherits.
func (d *slowDisk) start(cmd *exec.Cmd) error {
	started := make(chan error)
	go func() {
		// The thread never ends, because its end would send Pdeathsig.
		runtime.LockOSThread()
		listener, err := filterFsyncs()
		if err != nil {
			started <- fmt.Errorf("installing a seccomp filter: %w", err)
			return
		}
		started <- cmd.Start()
		for {
			d.delayNextFsync(listener)
		}
	}()
	return <-started
}

// filterFsyncs makes the fsyncs of this thread and of its children wait for the returned descriptor.
func filterFsyncs() (uintptr, error) {
	const jumpIfEqual = unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K
	filter := []unix.SockFilter{
		{Code: unix.BPF_LD | unix.BPF_W | unix.BPF_ABS}, // the number of the system call
		{Code: jumpIfEqual, K: unix.SYS_FSYNC, Jt: 2},
		{Code: jumpIfEqual, K: unix.SYS_FDATASYNC, Jt: 1},
		{Code: unix.BPF_RET, K: unix.SECCOMP_RET_ALLOW},
		{Code: unix.BPF_RET, K: unix.SECCOMP_RET_USER_NOTIF},
	}
	if err := unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0); err != nil {
		return 0, err
	}
	program := unix.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]}
	listener, _, errno := unix.Syscall(unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER,
		unix.SECCOMP_FILTER_FLAG_NEW_LISTENER, uintptr(unsafe.Pointer(&program)))
	if errno != 0 {
		return 0, errno
	}
	return listener, nil
}

// notification and verdict are the kernel's seccomp_notif and seccomp_notif_resp.
type notification struct {
	id uint64
	_  [72]byte
}

type verdict struct {
	id    uint64
	_     [12]byte
	flags uint32
}

func (d *slowDisk) delayNextFsync(listener uintptr) {
	var call notification
	_, _, errno := unix.Syscall(unix.SYS_IOCTL, listener, unix.SECCOMP_IOCTL_NOTIF_RECV, uintptr(unsafe.Pointer(&call)))
	if errno == unix.EINTR || errno == unix.ENOENT {
		return
	} else if errno != 0 {
		panic(fmt.Sprint("waiting for an fsync: ", errno))
	}
	go func() {
		d.wait()
		goOn := verdict{id: call.id, flags: unix.SECCOMP_USER_NOTIF_FLAG_CONTINUE}
		// This fails if the server was killed meanwhile.
		_, _, _ = unix.Syscall(unix.SYS_IOCTL, listener, unix.SECCOMP_IOCTL_NOTIF_SEND, uintptr(unsafe.Pointer(&goOn)))
	}()
}
