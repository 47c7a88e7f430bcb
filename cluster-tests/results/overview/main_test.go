package main

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestPublishedOverviewMatchesResultPages(t *testing.T) {
	const dir = "../../../docs/results"
	rows, err := readRows(dir)
	if err != nil {
		t.Fatal(err)
	}

	for file, want := range map[string]string{mainPage: table(rows), chartFile: chart(rows)} {
		if got, err := os.ReadFile(filepath.Join(dir, file)); err != nil || !strings.Contains(string(got), want) {
			t.Errorf("%s is outdated (error: %v): run make bench-overview", file, err)
		}
	}
}
