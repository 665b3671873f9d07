package badnetworks

import (
	"fmt"
	"net"
	"testing"
	"time"

	"castd.test/conformance/harness"
	"golang.org/x/net/http2"
)

// patientFlags make the election timeout longer than any wait for an early election.
var patientFlags = []string{"--election-timeout=50000"}

func awaitOtherLeader(t *testing.T, s *harness.Server, old uint64) {
	t.Helper()
	harness.Eventually(t, 30*time.Second, "another member leads", func() error {
		if status, err := s.Status(); err != nil || status.Leader == 0 || status.Leader == old {
			return fmt.Errorf("%v %v", status, err)
		}
		return nil
	})
}

func TestKilledLeaderIsReplacedBeforeTheElectionTimeout(t *testing.T) {
	t.Parallel()
	n := start(t, 1, [3]bool{true, true, true}, patientFlags...)
	for range 3 {
		leader, witness := n.Leader(t), n.Followers(t)[0]
		id := leader.ID(t)
		leader.Kill(t)
		awaitOtherLeader(t, witness, id)
		put(t, witness, "key", 1)
		leader.Restart(t)
	}
}

func TestKeepAlivesPassALinkInOneDirection(t *testing.T) {
	t.Parallel()
	n := start(t, 1, [3]bool{true, true, true})
	condition{fromFar: harness.Path{DropsNewConnections: true}}.apply(t, n)
	n.MakeLeader(t, n.Members[0])
	client, ctx := n.Members[far].SingleClient(t), harness.Context(t, time.Minute)
	lease, err := client.Grant(ctx, 60)
	harness.Fatal(t, err)
	renewed, err := client.KeepAliveOnce(ctx, lease.ID)
	harness.Fatal(t, err)
	harness.Equal(t, "TTL", renewed.TTL, 60)
}

func TestLargestRequestFitsIntoTheWindowOfAStream(t *testing.T) {
	t.Parallel()
	conn, err := net.Dial("tcp", harness.StartAlone(t).Addr)
	harness.Fatal(t, err)
	defer conn.Close()
	_, err = conn.Write([]byte(http2.ClientPreface))
	harness.Fatal(t, err)
	frame, err := http2.NewFramer(conn, conn).ReadFrame()
	harness.Fatal(t, err)
	if window, _ := frame.(*http2.SettingsFrame).Value(http2.SettingInitialWindowSize); window <= 1536<<10 {
		t.Errorf("the window has %d bytes", window)
	}
}
