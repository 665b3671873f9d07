package loadtest

import (
	"encoding/xml"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"castd.test/conformance/harness"
)

func readText(t *testing.T, path string) string {
	t.Helper()
	text, err := os.ReadFile(path)
	harness.Fatal(t, err)
	return string(text)
}

func TestFilesForPipelinesHaveEachResultAndKeepNamesAsText(t *testing.T) {
	t.Parallel()
	junit, summary := filepath.Join(t.TempDir(), "junit.xml"), filepath.Join(t.TempDir(), "summary.md")
	path := profile(t, `name = "<b a=\"1\">]]>&|[x](y)\n# \u001b\uffff", kind = "put", rate = 10, thresholds = { p99 = "0.001ms" } },
		{ name = "quick", kind = "get", rate = 10 },
		{ name = "held", kind = "get", rate = 0`)
	start(t, variables(harness.StartAlone(t)), "run --duration 1s --junit", junit, "--markdown", summary, path).exit(1)

	type outcome struct {
		Message string `xml:"message,attr"`
	}
	var results struct {
		Suite struct {
			Tests    int `xml:"tests,attr"`
			Failures int `xml:"failures,attr"`
			Cases    []struct {
				Name    string   `xml:"name,attr"`
				Failure *outcome `xml:"failure"`
				Skipped *outcome `xml:"skipped"`
			} `xml:"testcase"`
		} `xml:"testsuite"`
	}
	harness.Fatal(t, xml.Unmarshal([]byte(readText(t, junit)), &results))
	cases := results.Suite.Cases
	harness.Equal(t, "tests and failures", [2]int{results.Suite.Tests, results.Suite.Failures}, [2]int{4, 2})
	harness.Equal(t, "the verdict has failed", cases[0].Failure != nil, true)
	harness.Equal(t, "name", cases[1].Name, `workload <b a="1">]]>&|[x](y)\n# \u{1b}\u{ffff}`)
	contains(t, cases[1].Failure.Message, "p99 is")
	harness.Equal(t, "the second workload has passed", cases[2].Failure == nil && cases[2].Skipped == nil, true)
	harness.Equal(t, "the third workload", cases[3].Skipped.Message, "held")

	text := readText(t, summary)
	harness.Matches(t, text, `^## FAIL: `)
	contains(t, text, `| &lt;b a="1"&gt;\]\]&gt;&amp;\|\[x\](y)\\n\# `, "| quick | ok |")
	harness.Equal(t, "has markup of a name", strings.ContainsAny(text, "<\x1b") || strings.Contains(text, "\n# "), false)

	start(t, nil, "run --endpoints", harness.FreeURL(), "--junit", junit, "--markdown", summary, path).exit(2)
	contains(t, readText(t, junit), `tests="1" failures="1"`, "cannot read")
	harness.Matches(t, readText(t, summary), `^## FAIL: .*cannot read`)
	contains(t, start(t, nil, "run --junit", junit, "--html", junit, path).exit(2), "the same file")
}
