// Package flagsandlogs tests that castd starts with the settings of each etcd, and logs what etcd logs.
package flagsandlogs

import (
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"castd.test/conformance/harness"
	"golang.org/x/sys/unix"
)

const (
	testTimeout = 60 * time.Second
	// sandboxEnv makes the test binary set up its namespaces and execute its arguments.
	sandboxEnv = "CASTD_SANDBOX"
)

var castd = harness.Binary()

func TestMain(m *testing.M) {
	if os.Getenv(sandboxEnv) != "" {
		panic(enterSandbox(os.Args[1:]))
	}
	harness.Main(m)
}

func enterSandbox(args []string) error {
	socket, err := unix.Socket(unix.AF_INET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return err
	}
	loopback, err := unix.NewIfreq("lo")
	if err != nil {
		return err
	}
	loopback.SetUint16(unix.IFF_UP)
	if err := unix.IoctlIfreq(socket, unix.SIOCSIFFLAGS, loopback); err != nil {
		return err
	}
	if err := unix.Mount(".", "/run", "", unix.MS_BIND, ""); err != nil {
		return err
	}
	return unix.Exec(args[0], args, os.Environ())
}

// sandbox runs servers with a network of their own, and with dir as working directory and as /run.
// So they can use their default ports, and no setting reaches a service of the machine.
type sandbox struct {
	*testing.T
	dir string
	env []string
}

func newSandbox(t *testing.T, env ...string) sandbox {
	// t.TempDir is too long for the address of a socket.
	dir, err := os.MkdirTemp("", "settings-")
	harness.Fatal(t, err)
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	return sandbox{t, dir, env}
}

// listen creates a datagram socket that servers find below /run.
func (s sandbox) listen(name string) net.PacketConn {
	path := filepath.Join(s.dir, name)
	harness.Fatal(s, os.MkdirAll(filepath.Dir(path), 0o700))
	harness.Fatal(s, os.RemoveAll(path))
	socket, err := net.ListenPacket("unixgram", path)
	harness.Fatal(s, err)
	s.Cleanup(func() { _ = socket.Close() })
	harness.Fatal(s, socket.SetDeadline(time.Now().Add(testTimeout)))
	return socket
}

// awaitReady skips the messages with which a slow start asks for more time.
func awaitReady(notifications net.PacketConn) error {
	message := make([]byte, 64)
	for {
		length, _, err := notifications.ReadFrom(message)
		if err != nil || strings.HasPrefix(string(message[:length]), "READY=1") {
			return err
		}
	}
}

// start runs a server until it exits, or tells its service manager that it is ready.
func (s sandbox) start(binary string, args ...string) (isReady bool, log string) {
	notifications := s.listen("notify")
	cmd := exec.CommandContext(s.Context(), "/proc/self/exe", append([]string{binary}, args...)...)
	cmd.Dir = s.dir
	cmd.Env = append([]string{sandboxEnv + "=1", "NOTIFY_SOCKET=/run/notify"}, s.env...)
	cmd.SysProcAttr = &syscall.SysProcAttr{Unshareflags: unix.CLONE_NEWNET | unix.CLONE_NEWNS}
	if os.Geteuid() != 0 {
		cmd.SysProcAttr.Cloneflags = unix.CLONE_NEWUSER
		cmd.SysProcAttr.UidMappings = []syscall.SysProcIDMap{{HostID: os.Geteuid(), Size: 1}}
		cmd.SysProcAttr.GidMappings = []syscall.SysProcIDMap{{HostID: os.Getegid(), Size: 1}}
	}
	var output strings.Builder
	cmd.Stdout, cmd.Stderr = &output, &output
	harness.Fatal(s, cmd.Start())
	notified := make(chan error)
	go func() {
		err := awaitReady(notifications)
		if binary == castd {
			// The kill would lose the queued log lines. Their thread may not have its name yet.
			harness.WaitForIdleThreads(cmd.Process.Pid, ".*")
		}
		_ = cmd.Process.Kill()
		notified <- err
	}()
	_ = cmd.Wait()
	_ = notifications.Close()
	return <-notified == nil, output.String()
}

// mustStart is like start, and ends the test unless the server becomes ready.
func (s sandbox) mustStart(binary string, args ...string) string {
	s.Helper()
	isReady, log := s.start(binary, args...)
	if !isReady {
		s.Fatalf("%s %v does not start:\n%s", binary, args, log)
	}
	return log
}

// member returns the arguments of a member that starts quickly.
func member(flags ...string) []string {
	return slices.Concat(harness.FastFlags, []string{"--unsafe-no-fsync"}, flags)
}
