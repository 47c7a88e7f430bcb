package main

import (
	"image"
	"image/jpeg"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/internal/testenv"
	"github.com/holdfastdb/holdfast/internal/testenv/testproc"
)

// startDev runs holdfast dev until the test ends. It returns once the output contains text.
func startDev(t *testing.T, text string, flags ...string) (http, grpc string) {
	t.Helper()

	// dev starts the file worker only if it runs as a separate process.
	args := append([]string{"dev", "--grpc", testproc.AnyPort, "--http", testproc.AnyPort, "--data", t.TempDir()}, flags...)
	cmd := exec.Command(testBinary(t), args...)
	cmd.Env = append(os.Environ(), runAsHoldfastEnv+"=1")
	cmd.Stderr = t.Output()
	cmd.WaitDelay = time.Minute
	dev := testproc.MustStart(t, cmd)
	t.Cleanup(func() { _ = dev.Stop(time.Minute) }) // lets dev stop its file worker

	dev.AwaitLog(t, regexp.QuoteMeta(text))
	return dev.Addr(t, "http"), dev.Addr(t, "grpc")
}

func testBinary(t *testing.T) string {
	program, err := os.Executable()
	noError(t, err)
	return program
}

// docExample finds the first code block after heading in a documentation page, and returns the block's commands and expected output.
func docExample(t *testing.T, page, heading string) (script, output string) {
	t.Helper()
	text, err := os.ReadFile(filepath.Join("..", "..", page))
	if err != nil {
		t.Fatal(err)
	}

	_, rest, _ := strings.Cut(string(text), heading)
	block := regexp.MustCompile("(?s)```(?:sh)?\n(.*?)```").FindStringSubmatch(rest)[1]
	if !strings.HasPrefix(block, "$ ") {
		return block, ""
	}

	for line := range strings.Lines(block) {
		if command, ok := strings.CutPrefix(line, "$ "); ok {
			script += command
		} else {
			output += line
		}
	}
	return script, output
}

func TestFirstExampleOfEachPageWorksAsPrinted(t *testing.T) {
	testenv.Slow(t)
	testenv.RequireBinary(t, "curl")
	testenv.RequireBinary(t, "jq")

	pages := map[string]string{"README.md": "## Use"}
	for name := range strings.FieldsSeq("rate-limits sessions links flags queues counters kv notifications files activity metrics autocomplete") {
		pages["docs/types/"+name+".md"] = "# "
	}

	for page, heading := range pages {
		t.Run(filepath.Base(page), func(t *testing.T) {
			http, grpc := startDev(t, "ready")
			script, output := docExample(t, page, heading)
			const prelude = `set -eo pipefail; holdfast() { "$PROGRAM" "$@"; }; curl() { command curl --fail "$@"; }` + "\n"
			cmd := exec.CommandContext(t.Context(), "bash", "-c", prelude+strings.ReplaceAll(script, "127.0.0.1:7480", http))
			cmd.Dir, cmd.Env = dirWithSampleImage(t), append(os.Environ(), runAsHoldfastEnv+"=1", "PROGRAM="+testBinary(t), "HOLDFAST_ADDR="+grpc)
			got, err := cmd.CombinedOutput()
			if err != nil {
				t.Fatalf("%v:\n%s\n%s", err, script, got)
			}

			// Compare only words, because numbers and abbreviated ids differ from run to run.
			for _, word := range regexp.MustCompile(`[A-Za-z_]{3,}…?`).FindAllString(output, -1) {
				if !strings.HasSuffix(word, "…") && !strings.Contains(string(got), word) {
					t.Errorf("the page shows %q, but the output is:\n%s", word, got)
				}
			}
		})
	}
}

// dirWithSampleImage returns a directory with the picture that the example in the files documentation uploads.
func dirWithSampleImage(t *testing.T) string {
	dir := t.TempDir()
	cat, err := os.Create(filepath.Join(dir, "cat.jpg"))
	if err != nil {
		t.Fatal(err)
	}
	defer cat.Close()

	if err := jpeg.Encode(cat, image.NewGray(image.Rect(0, 0, 64, 48)), nil); err != nil {
		t.Fatal(err)
	}
	return dir
}

func TestDemoSeedsEveryDataTypeAndShellCompletionListsNames(t *testing.T) {
	testenv.Slow(t)
	_, addr := startDev(t, "Three things to try", "--demo")
	t.Setenv("HOLDFAST_ADDR", addr)

	for line, want := range map[string]string{
		"limit top":                         "scraper",
		"session list ann":                  "ses_",
		"approval list":                     "carla",
		"cluster events":                    "split",
		"link list":                         "desk-lamp",
		"queue dead orders":                 "declined",
		"notify inbox ann":                  "Welcome",
		"kv get cart:ann":                   "quantity",
		"activity trend shop":               "█",
		"metric query shop_orders_total":    "region",
		"suggest try shop esspreso":         "Espresso",
		"__complete policy get c":           "customers\n",
		"__complete limit top --policy c":   "customers\n",
		"__complete link get desk":          "desk-lamp\n",
		"__complete metric rules get s":     "shop\n",
		"__complete link domain get g":      "go.shop.example\n",
		"__complete flag on n":              "new-checkout\n",
		"__complete flag segment get t":     "testers\n",
		"__complete queue job start o":      "orders\n",
		"__complete queue schedule run r":   "restock\n",
		"__complete queue workflow get o":   "order-1\n",
		"__complete counter get stock/d":    "stock/desk-lamp\n",
		"__complete kv get o":               "opening-hours\n",
		"__complete notify send w":          "welcome\n",
		"__complete file list p":            "photos\n",
		"__complete activity funnel s":      "shop\n",
		"__complete metric describe shop_o": "shop_orders_total\n",
		"__complete suggest rule list s":    "shop\n",
		"__complete key rotate s":           "storefront\n",
	} {
		for began := time.Now(); ; time.Sleep(100 * time.Millisecond) {
			var out strings.Builder
			root := newRoot(&out, &out)
			root.SetArgs(strings.Fields(line))

			err := root.ExecuteContext(t.Context())
			if strings.Contains(out.String(), want) {
				break
			}
			if time.Since(began) > time.Minute {
				t.Fatalf("%s: got %q, %v, want %q", line, &out, err, want)
			}
		}
	}
}
