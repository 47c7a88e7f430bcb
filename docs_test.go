package holdfast_test

import (
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"unicode"
)

// pages returns the text of all Markdown files, by path.
func pages(t *testing.T) map[string]string { return filesWith(t, ".md") }

// filesWith returns the text of all files with one of the extensions, by path.
func filesWith(t *testing.T, extensions ...string) map[string]string {
	texts := make(map[string]string)
	err := filepath.WalkDir(".", func(name string, d fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case d.IsDir() && isSkippedFolder(d.Name()):
			return fs.SkipDir
		case d.IsDir() || !slices.Contains(extensions, filepath.Ext(name)):
			return nil
		}

		text, err := os.ReadFile(name)
		texts[name] = string(text)
		return err
	})
	if err != nil || len(texts) < 30 {
		t.Fatalf("found %d files (%v): run this in the module's root", len(texts), err)
	}

	return texts
}

var (
	codeBlock = regexp.MustCompile("(?ms)^ *```.*?^ *```")
	codeSpan  = regexp.MustCompile("`[^`\n]*`")
	// link matches the target of an inline link, of a reference, and of an image in HTML.
	link    = regexp.MustCompile(`(?m)(?:\]\(|^\[[^\]]+\]: +|src=")([^)\s"]+)`)
	heading = regexp.MustCompile(`(?m)^#+ +(.*)$`)
)

// anchors returns the URL fragments that GitHub generates for the headings of a Markdown file.
func anchors(text string) (names []string) {
	for _, m := range heading.FindAllStringSubmatch(codeBlock.ReplaceAllString(text, ""), -1) {
		names = append(names, strings.Map(func(r rune) rune {
			switch {
			case r == ' ':
				return '-'
			case unicode.IsLetter(r) || unicode.IsDigit(r) || r == '-' || r == '_':
				return unicode.ToLower(r)
			}
			return -1
		}, m[1]))
	}
	return names
}

func TestMarkdownLinksResolve(t *testing.T) {
	texts := pages(t)
	for page, text := range texts {
		prose := codeSpan.ReplaceAllString(codeBlock.ReplaceAllString(text, ""), "")
		for _, m := range link.FindAllStringSubmatch(prose, -1) {
			if hasScheme := strings.Contains(m[1], ":"); hasScheme {
				continue
			}

			name, anchor, _ := strings.Cut(m[1], "#")
			target := page
			if name != "" {
				target = filepath.Join(filepath.Dir(page), name)
			}

			if readme := filepath.Join(target, "README.md"); texts[readme] != "" {
				target = readme // a link to a folder shows its README
			}

			if _, err := os.Stat(target); err != nil {
				t.Errorf("%s links to %s, which does not exist", page, m[1])
			} else if anchor != "" && texts[target] != "" && !slices.Contains(anchors(texts[target]), anchor) {
				t.Errorf("%s links to %s, but that page has no such heading", page, m[1])
			}
		}
	}
}

// projectPath matches a path that begins with a top-level folder. The match excludes a trailing Go identifier, such as .Type
// in fsm/message.Type.
var projectPath = regexp.MustCompile("(?m)(?:^|[\\s`(]|[\\s`]\\./|holdfastdb/holdfast/(?:blob/main/)?)((?:" + strings.Join(layers, "|") +
	`|deploy|docs)(?:/[\w-]+)+(?:\.(?:go|md|proto|json|ya?ml|sh|txt)\b)?)`)

// missingPaths returns the paths mentioned in text that do not exist, whether resolved from the repository root or from dir.
func missingPaths(dir, text string) (missing []string) {
	for _, m := range projectPath.FindAllStringSubmatch(text, -1) {
		name := m[1]
		isPlaceholder := strings.Contains(name, "TYPE") || strings.Contains(name, "SECTION")
		isRoute := strings.HasPrefix(name, "api/v1")
		if isPlaceholder || isRoute {
			continue
		}

		exists := func(base string) bool {
			found, _ := filepath.Glob(filepath.Join(base, name) + ".*") // a file with an unusual extension
			_, err := os.Stat(filepath.Join(base, name))
			return err == nil || len(found) > 0
		}
		if !exists(".") && !exists(dir) {
			missing = append(missing, name)
		}
	}

	return missing
}

func TestPathsInPagesAndCommentsExist(t *testing.T) {
	texts := filesWith(t, ".md", ".proto", ".sh", ".yml", ".service")
	for _, f := range sourceFiles(t) {
		for _, comment := range f.code.Comments {
			texts[f.path] += comment.Text()
		}
	}

	for name, text := range texts {
		for _, missing := range missingPaths(filepath.Dir(name), text) {
			t.Errorf("%s mentions %s, which does not exist", name, missing)
		}
	}
}

func TestMissingPathsReportsNonexistentPaths(t *testing.T) {
	got := missingPaths(".", "See `rpc/nothing.go`, fsm/message.Table and (node/shard/none). Run go test ./fsm/lost or ./node/shard.")
	if want := []string{"rpc/nothing.go", "node/shard/none", "fsm/lost"}; !slices.Equal(got, want) {
		t.Errorf("missingPaths() = %q, want %q", got, want)
	}
}

func TestDocsIndexListsEveryPage(t *testing.T) {
	texts := pages(t)
	index := texts[filepath.Join("docs", "README.md")]
	for page := range texts {
		name, inDocs := strings.CutPrefix(filepath.ToSlash(page), "docs/")
		if inDocs && name != "README.md" && !strings.Contains(index, "]("+name+")") {
			t.Errorf("docs/README.md does not list %s", name)
		}
	}
}

func TestArchitectureDocStaysWithinLineLimit(t *testing.T) {
	const maxArchitectureLines = 200
	if lines := strings.Count(pages(t)["ARCHITECTURE.md"], "\n"); lines > maxArchitectureLines {
		t.Errorf("ARCHITECTURE.md has %d lines, want at most %d: move decisions to docs/design, or to the code that they explain", lines, maxArchitectureLines)
	}
}
