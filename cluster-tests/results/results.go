// Package results writes benchmark results into sections of a Markdown page. HTML comments mark where a section begins and ends.
package results

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"sync"
)

// Write replaces the text between a section's markers. If the page does not have the section, Write appends it.
func Write(path, section, text string) error {
	old, err := os.ReadFile(path)
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return fmt.Errorf("read the page: %w", err)
	}

	if err := os.WriteFile(path, []byte(replaceSection(string(old), section, text)), 0o644); err != nil {
		return fmt.Errorf("write the page: %w", err)
	}
	return nil
}

func replaceSection(page, section, text string) string {
	begin := "<!-- measured: " + section + " -->\n"
	end := "<!-- end: " + section + " -->\n"

	i := strings.Index(page, begin)
	j := strings.Index(page, end)
	if i < 0 || j < i {
		return page + begin + text + end
	}
	return page[:i] + begin + text + page[j:]
}

// Commit returns the short hash of the measured commit, or "unknown". The suffix "+" marks uncommitted changes outside the
// docs directory.
var Commit = sync.OnceValue(func() string {
	head, err := exec.Command("git", "rev-parse", "--short", "HEAD").Output()
	if err != nil {
		return "unknown"
	}

	name := strings.TrimSpace(string(head))
	changes, err := exec.Command("git", "status", "--porcelain", "--untracked-files=no", "--", ":/", ":!/docs").Output()
	if err != nil || len(changes) > 0 {
		name += "+"
	}
	return name
})
