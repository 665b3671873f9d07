package httpapi

import (
	"encoding/base64"
	"encoding/json"
	"fmt"
	"math/rand"
	"net/http"
	"strings"
	"testing"

	"castd.test/conformance/harness"
)

// jsonForms generates JSON values, most of them valid.
type jsonForms struct{ *rand.Rand }

func (f jsonForms) pick(choices ...string) string { return harness.Pick(f.Rand, choices...) }

func (f jsonForms) orWrong(value string) string {
	if f.Intn(10) == 0 {
		return f.pick("null", "true", `"true"`, "[]", "{}", `""`, `"!"`, "1.5", "+1", "01", "1.", `"0x1"`, `"1_0"`, `"NaN"`, `"\ud800"`, "\"\xff\"")
	}
	return f.pick("", " ", "\r\n\t") + value + f.pick("", " ")
}

// number writes one of the integers in any notation, or a number close to it.
func (f jsonForms) number(integers ...string) string {
	digits := f.pick(integers...)
	point := 1 + f.Intn(len(digits))
	text := f.pick("", "", "", "-") + f.pick(digits, digits+".000", digits+"e0", digits+".00000000000000000001", digits+"e99999999999",
		fmt.Sprintf("%s.%s0%s%d", digits[:point], digits[point:], f.pick("e", "E+", "e0"), len(digits)-point),
		fmt.Sprintf("0.%se%d", digits, len(digits)), strings.TrimLeft(digits+"00e-2", "0"), digits+"e1", digits+"e-1")
	return f.orWrong(f.pick(text, `"`+text+f.pick("", "", "", "", " ", " s", ",5", "s")+`"`))
}

func (f jsonForms) bytes() string {
	data := make([]byte, 1+f.Intn(7))
	f.Read(data)
	text := harness.Pick(f.Rand, base64.StdEncoding, base64.URLEncoding, base64.RawStdEncoding, base64.RawURLEncoding).EncodeToString(data)
	at := f.Intn(len(text))
	inserted := f.pick("", "", `\r\n\r\n`, `\n\n\n\n`, " ")
	if len(data)%3 == 0 {
		// etcd counts line breaks when it decides whether there must be padding.
		inserted += f.pick(`\n`, `\r\n`)
	}
	return f.orWrong(fmt.Sprintf(`"%s%s\u%04x%s"`, text[:at], inserted, text[at], strings.ReplaceAll(text[at+1:], "/", `\/`)))
}

func (f jsonForms) enum(names ...string) string {
	name := f.pick(names...)
	return f.pick(f.number("0", "1", "2", "2147483648"), `"`+name+`"`, `"`+strings.ToLower(name)+`"`)
}

// request returns a request whose response shows how its values were read.
func (f jsonForms) request() (path, body string) {
	large := f.number("7", "1500", "9007199254740993", "9223372036854775807", "9223372036854775808", "18446744073709551615", "18446744073709551616")
	const all = `{"key":"YQ==","range_end":"Yg==",`
	switch f.Intn(8) {
	case 0, 1:
		return "/lease/timetolive", `{"ID":` + large + `}`
	case 2:
		return "/maintenance/transfer-leadership", `{"targetID":` + large + `}`
	case 3:
		return "/kv/txn", `{"success":[{"requestPut":{"key":"aw==","value":` + f.bytes() + `}},{"request_range":{"key":"aw=="}}]}`
	case 4:
		return "/kv/range", all + `"sort_order":` + f.enum("ASCEND", "DESCEND") + `,"limit":` + f.number("0", "1") + `}`
	case 5:
		unknown := f.pick("1e999", "null", strings.Repeat("[", 500)+strings.Repeat("]", 500))
		return "/kv/range", all + `"Limit":` + unknown + `,"` + f.pick("keys_only", "keysOnly", `\u006beys_only`) + `":` + f.orWrong("true") + `}`
	case 6:
		return "/kv/txn", `{"compare":` + f.orWrong(`[{"key":"YQ==","value":null,"result":`+f.enum("EQUAL", "GREATER")+`,"version":`+f.number("0", "1")+`}]`) + `}`
	default:
		depth := harness.Pick(f.Rand, 1, 24, 25, 26, 43, 48)
		return "/kv/txn", strings.Repeat(`{"success":[{"request_txn":`, depth) + f.orWrong("{}") + strings.Repeat("}]}", depth)
	}
}

// exactAnswer returns the response without its header, or the code of the error.
func exactAnswer(t *testing.T, s *harness.Server, path, body string) string {
	reply, err := http.Post(s.URL()+"/v3"+path, "application/json", strings.NewReader(body))
	harness.Fatal(t, err)
	defer reply.Body.Close()
	var answer map[string]any
	harness.Fatal(t, json.NewDecoder(reply.Body).Decode(&answer))
	delete(answer, "header")
	delete(answer, "message")
	return fmt.Sprint(reply.StatusCode, answer)
}

func TestFormsOfJSONValuesAreReadAsByEtcd(t *testing.T) {
	t.Parallel()
	etcd, s := harness.StartReference(t, harness.FastFlags...), harness.StartAlone(t, harness.FastFlags...)
	compare := func(t *testing.T, path, body string) {
		harness.Equal(t, path+" "+body, exactAnswer(t, s, path, body), exactAnswer(t, etcd, path, body))
	}
	compare(t, "/kv/put", `{"key":"YQ==","value":"MQ=="}`)
	compare(t, "/kv/put", `{"key":"YWE=","value":"Mg=="}`)
	const watch = `{"create_request":{"key":"YQ==","start_revision":"2e0","filters":["UNKNOWN",1.0]}}`
	harness.Equal(t, watch, post(t, s, "/watch", watch, 1, false), post(t, etcd, "/watch", watch, 1, false))
	harness.EachSeed(t, 5, func(t *testing.T, random *rand.Rand) {
		for range 100 {
			path, body := jsonForms{random}.request()
			compare(t, path, body)
		}
	})
}
