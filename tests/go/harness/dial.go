package harness

import (
	"context"
	"io"
	"net"
	"testing"
	"time"

	"google.golang.org/grpc"
)

// Dial opens a plain gRPC connection, which is closed when the test ends.
func Dial(t testing.TB, addr string, opts ...grpc.DialOption) *grpc.ClientConn {
	t.Helper()
	opts = append(opts, grpc.WithTransportCredentials(security().credentials()))
	conn, err := grpc.NewClient(addr, opts...)
	Fatal(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	return conn
}

// SendAndHalfClose sends text over a new TCP connection, and closes the sending half, as `nc -N` does. It
// returns what the server sends until it closes the connection.
func SendAndHalfClose(t testing.TB, addr, text string) (string, error) {
	t.Helper()
	conn, err := net.Dial("tcp", addr)
	Fatal(t, err)
	defer conn.Close()
	Fatal(t, conn.SetDeadline(time.Now().Add(stopTimeout)))
	_, err = io.WriteString(conn, text)
	Fatal(t, err)
	Fatal(t, conn.(*net.TCPConn).CloseWrite())
	received, err := io.ReadAll(conn)
	return string(received), err
}

// WaitReady waits until the server at an address serves a linearizable read.
func WaitReady(addr string) error { return waitServing(addr, readyTimeout) }

// IsServing returns whether the server at an address serves a linearizable read
// within a second.
func IsServing(addr string) bool { return waitServing(addr, time.Second) == nil }

func waitServing(addr string, limit time.Duration) error {
	conn, err := grpc.NewClient(addr, grpc.WithTransportCredentials(security().credentials()))
	if err != nil {
		return err
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(context.Background(), limit)
	defer cancel()
	return waitForRead(ctx, conn, nil)
}
