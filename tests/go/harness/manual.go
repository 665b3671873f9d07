package harness

import (
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"
)

// Step is a script of the manual, with the output that the manual shows for it.
type Step struct{ Commands, Output string }

var (
	nextHeading = regexp.MustCompile(`(?m)^##+ `)
	codeBlock   = regexp.MustCompile("(?s)```(sh|text)\n(.*?)```")
	// Numbers with their units, ids, and the padding of tables differ between runs.
	figure  = regexp.MustCompile(`\b[0-9a-f]{6,}\b|[0-9a-f]*[0-9][0-9a-f.]*( ?([kMG]?B|[µm]?s)\b)?`)
	padding = regexp.MustCompile(`[ \t─]+`)
)

// Guide returns the steps between a heading and the next heading. The page's path is relative to the repository.
// Replacements are pairs of an old and a new text.
func Guide(t testing.TB, page, heading string, replacements ...string) (steps []Step) {
	t.Helper()
	text, err := os.ReadFile(filepath.Join("../../..", page))
	Fatal(t, err)
	_, section, _ := strings.Cut(string(text), "## "+heading+"\n")
	section = strings.NewReplacer(replacements...).Replace(nextHeading.Split(section, 2)[0])
	for _, block := range codeBlock.FindAllStringSubmatch(section, -1) {
		if block[1] == "sh" {
			steps = append(steps, Step{Commands: block[2]})
		} else if len(steps) > 0 {
			steps[len(steps)-1].Output += block[2]
		}
	}
	if len(steps) == 0 {
		t.Fatalf("%s has no commands below %q", page, heading)
	}
	return steps
}

// Manual returns the first script of a guide.
func Manual(t testing.TB, page, heading string) string {
	t.Helper()
	return Guide(t, page, heading)[0].Commands
}

// Check fails unless the output has each line that the manual shows. There, `...` stands for any text.
func (s Step) Check(output string) error {
	normalise := func(text string) string { return padding.ReplaceAllString(figure.ReplaceAllString(text, "0"), " ") }
	printed := normalise(output)
	for line := range strings.Lines(s.Output) {
		parts := strings.Split(strings.TrimSpace(line), "...")
		for i, part := range parts {
			parts[i] = regexp.QuoteMeta(normalise(part))
		}
		if !regexp.MustCompile(`(?m)^ ?` + strings.Join(parts, ".*") + ` ?$`).MatchString(printed) {
			return fmt.Errorf("%s\ndoes not print\n%sbut\n%s", s.Commands, line, output)
		}
	}
	return nil
}

func (s *Shell) tryStep(t testing.TB, step Step) error {
	result := s.Try(t, step.Commands)
	return cmp.Or(result.Err(), step.Check(result.Stdout+result.Stderr))
}

// Follow runs steps once, and checks their output.
func (s *Shell) Follow(t testing.TB, steps ...Step) {
	t.Helper()
	for _, step := range steps {
		Fatal(t, s.tryStep(t, step))
	}
}

// FollowCheck repeats a step that is safe to repeat, until it prints its output.
func (s *Shell) FollowCheck(t testing.TB, step Step) {
	t.Helper()
	Eventually(t, time.Minute, step.Commands, func() error { return s.tryStep(t, step) })
}

// FollowStart runs a step whose last command is a server, and waits until the server has logged the step's output.
func (s *Shell) FollowStart(t testing.TB, step Step) (stop func()) {
	t.Helper()
	// With `exec`, the signal to stop reaches the server.
	stop = s.Start(t, regexp.MustCompile(`(?m)^ *cast(d|ctl) `).ReplaceAllString(step.Commands, "exec $0"))
	Eventually(t, time.Minute, step.Commands, func() error {
		log, err := os.ReadFile(filepath.Join(s.Dir, "server.log"))
		return cmp.Or(err, step.Check(string(log)))
	})
	return stop
}
