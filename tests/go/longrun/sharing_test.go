package longrun

import (
	"context"
	"errors"
	"path/filepath"
	"testing"
	"time"

	"castd.test/conformance/harness"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

const (
	// The load's user stays below its rule. The user `runaway` makes five times the calls that its rule allows.
	setLimits = `
		castctl limit set --for-user app --writes 20000 --write-bytes 100MB --reads 20000 --watchers 10000
		castctl limit set --for-user runaway --writes 10`
	runawayPause = 20 * time.Millisecond
)

// auditDir lies beside the member's data, so that it is removed only after the member has stopped.
func auditDir(member *harness.Server) string { return member.DataDir() + "-audit" }

// addAuditLog gives the member a log that is small enough to be rotated during the run.
func addAuditLog(member *harness.Server) {
	member.AddFlags("--audit-log="+filepath.Join(auditDir(member), "audit.log"), "--audit-log-max-megabytes=20")
}

// checkAuditLog expects the changes of both users, and no gap except that of a snapshot, with which the replica joins.
func checkAuditLog(t *testing.T, member *harness.Server) {
	harness.NewShell(t, "DIR="+auditDir(member)).Run(t, `cd "$DIR"
		grep -q '"user":"app"' *
		grep -q '"user":"runaway"' *
		! grep '"missing"' * | grep -v '"missing":"snapshot"'`)
}

// startRunaway writes beyond the rule of its user. The returned function stops it, and checks that the rule has held.
func startRunaway(t *testing.T, s *harness.Server) (stop func()) {
	client := s.ClientAs(t, "runaway")
	ctx, cancel := context.WithCancel(t.Context())
	ended := make(chan struct{})
	began := time.Now()
	var accepted, refused int
	go func() {
		defer close(ended)
		for turns := time.Tick(runawayPause); ctx.Err() == nil; <-turns {
			_, err := client.Put(ctx, "/runaway", "value")
			if err == nil {
				accepted++
			} else if errors.Is(err, rpctypes.ErrTooManyRequests) {
				refused++
			}
		}
	}()
	return func() {
		cancel()
		<-ended
		t.Logf("the runaway: %d puts accepted, %d refused", accepted, refused)
		if allowed := 10 * (time.Since(began).Seconds() + 1); accepted == 0 || refused == 0 || float64(accepted) > allowed {
			t.Errorf("the rule allows %.0f puts", allowed)
		}
	}
}
