package littlememory

import (
	"bufio"
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	"github.com/gorilla/websocket"
)

func TestV2WatchersOfALargeValueFitIntoLittleMemory(t *testing.T) {
	s, value := startWithin(t, 128<<20, "--enable-v2"), strings.Repeat("v", 300_000)
	client, address := &http.Client{Timeout: 2 * time.Minute}, s.URL()+"/v2/keys/k"
	var watchers []*bufio.Reader
	for range 600 {
		response, err := client.Get(address + "?wait=true&stream=true")
		harness.Fatal(t, err)
		defer response.Body.Close()
		watchers = append(watchers, bufio.NewReader(response.Body))
	}
	for range 2 {
		request, err := http.NewRequest(http.MethodPut, address, strings.NewReader(url.Values{"value": {value}}.Encode()))
		harness.Fatal(t, err)
		request.Header.Set("Content-Type", "application/x-www-form-urlencoded")
		response, err := client.Do(request)
		harness.Fatal(t, err)
		response.Body.Close()
		for _, watcher := range watchers {
			line, err := watcher.ReadString('\n')
			harness.Fatal(t, err)
			harness.Equal(t, "the line has the value", strings.Contains(line, `"`+value+`"`), true)
		}
	}
}

// All sockets fill at the same moment, and each watcher then keeps a piece of its JSON.
func TestMemberOutlivesWebSocketsThatStopReadingTogether(t *testing.T) {
	s := startWithin(t, 128<<20)
	c := s.Client(t)
	for range 2400 {
		conn, _, err := websocket.DefaultDialer.Dial("ws://"+s.Addr+"/v3/watch", nil)
		harness.Fatal(t, err)
		defer conn.Close()
		harness.Fatal(t, conn.WriteMessage(websocket.TextMessage, []byte(`{"create_request":{"key":"aw=="}}`)))
		_, _, err = conn.ReadMessage()
		harness.Fatal(t, err)
	}
	for n := range 3 {
		_, err := c.Put(harness.Context(t, time.Minute), "k", fmt.Sprint(n, strings.Repeat("v", 200_000)))
		harness.Fatal(t, err)
	}
	s.WaitForLog(t, "the memory is nearly full")
	waitForPut(t, c)
}
