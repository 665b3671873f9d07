package diagnostics

import (
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	"castd.test/conformance/harness"
)

func TestMembersThatBeganAloneWarnAndTopTellsThemApart(t *testing.T) {
	t.Parallel()
	const warning, finding = "alone in its cluster", "is a separate store"
	c := harness.PrepareCluster(t, 2)
	first, second := c.Members[0], c.Members[1]
	for _, s := range c.Members {
		s.SetFlags("--initial-advertise-peer-urls="+first.PeerURL(), "--initial-cluster="+s.Name+"="+first.PeerURL())
		s.Launch(t)
		s.WaitReady(t)
		s.Stop(t)
		harness.Equal(t, "warning with matching settings", strings.Contains(s.Log(t), warning), false)
		s.SetFlags()
		s.Restart(t)
		s.WaitForLog(t, warning)
	}
	harness.Equal(t, "ids", first.ID(t), second.ID(t))
	harness.Eventually(t, limit, "top", func() error { return matches(top(t, first, "--endpoints="+second.Addr), finding) })
	for _, other := range []string{first.URL() + "/", first.StartOwnProxy(t).Addr} {
		harness.Equal(t, "finding for "+other, strings.Contains(top(t, first, "--endpoints="+other), finding), false)
	}
}

func TestMembersWarnOnlyOfThePeerWithAnotherTime(t *testing.T) {
	t.Parallel()
	const warning = "prober found high clock drift"
	c, shell := harness.StartEtcds(t, "3.7", 3), harness.NewShell(t)
	right, wrong, etcd := c.Members[0], c.Members[1], c.Members[2]
	shell.Run(t, `library=$(ls /usr/lib/*/faketime/libfaketimeMT.so.1) &&
		printf '#!/bin/sh\nLD_PRELOAD=%s FAKETIME=+60 FAKETIME_DONT_FAKE_MONOTONIC=1 exec %s "$@"' $library $(which castd) >early && chmod +x early`)
	wrong.Stop(t)
	wrong.UseBinary(filepath.Join(shell.Dir, "early"))
	wrong.Restart(t)
	right.SwapToCastd(t)
	logLines(t, wrong, warning, fmt.Sprintf("%x", etcd.ID(t)))
	for _, line := range logLines(t, right, warning, "clocks.rs") {
		harness.Equal(t, "peer", fmt.Sprint(line["remote-peer-id"]), fmt.Sprintf("%x", wrong.ID(t)))
	}
}
