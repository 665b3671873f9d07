package cluster

import (
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
)

func login(t *testing.T, s *harness.Server) (token string) {
	harness.Eventually(t, settle, "a login", func() error {
		response, err := pb.NewAuthClient(s.Conn(t)).Authenticate(harness.Context(t, settle), &pb.AuthenticateRequest{Name: "root", Password: "x"})
		token = response.GetToken()
		return err
	})
	return token
}

func readWith(t *testing.T, s *harness.Server, token string) error {
	ctx := metadata.AppendToOutgoingContext(harness.Context(t, settle), "token", token)
	_, err := kv(t, s).Range(ctx, &pb.RangeRequest{Key: []byte("k")})
	return err
}

func TestLoginDuringARestartIsValidAtTheRestartedMember(t *testing.T) {
	t.Parallel()
	c, _ := startThree(t)
	leader, follower := c.Leader(t), c.Followers(t)[0]
	leader.EnableAuth(t)
	for _, stop := range []func(testing.TB){follower.Stop, follower.Kill} {
		harness.Fatal(t, readWith(t, follower, login(t, follower)))
		stop(t)
		token := login(t, leader)
		follower.Restart(t)
		harness.Fatal(t, readWith(t, follower, token))
	}
}

func TestRestartRevivesNoExpiredToken(t *testing.T) {
	t.Parallel()
	c, _ := startThree(t, "--auth-token-ttl=3")
	leader, follower := c.Leader(t), c.Followers(t)[0]
	if !leader.IsCastd() {
		t.Skip("castd only: etcd accepts the tokens that it replays")
	}
	wantInvalid := func(token string) {
		t.Helper()
		harness.WantError(t, readWith(t, follower, token), codes.Unauthenticated, "etcdserver: invalid auth token")
	}
	const expiry = 4 * time.Second
	leader.EnableAuth(t)

	inOwnLog := login(t, follower)
	time.Sleep(expiry)
	follower.Kill(t)
	follower.Restart(t)
	wantInvalid(inOwnLog)

	follower.Kill(t)
	duringAbsence := login(t, leader)
	time.Sleep(expiry)
	follower.Restart(t)
	wantInvalid(duringAbsence)
}
