package crowds

import (
	"fmt"
	"strings"
	"testing"

	"castd.test/conformance/harness"
	clientv3 "go.etcd.io/etcd/client/v3"
)

func TestWritesThatReturnALargeValueFitIntoLittleMemory(t *testing.T) {
	eachFront(t, func(t *testing.T, start func(*testing.T, int64, ...string) front) {
		s, ctx, value := start(t, 128<<20), harness.Context(t, limit), strings.Repeat("v", 1_000_000)
		put(t, s.voter.SingleClient(t), "k", value)
		var clients []*clientv3.Client
		for range 250 {
			clients = append(clients, s.SingleClient(t))
			put(t, clients[len(clients)-1], "connected", "")
		}
		var writers group
		for _, c := range clients {
			writers.run(func() error {
				response, err := c.Txn(ctx).Then(clientv3.OpGet("k"), clientv3.OpPut("other", "")).Commit()
				if err == nil && string(response.Responses[0].GetResponseRange().Kvs[0].Value) != value {
					return fmt.Errorf("the value differs at revision %d", response.Header.Revision)
				}
				return err
			})
		}
		writers.wait(t)
	})
}
