package clients

import (
	"os"
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/internal/testenv"
)

func TestExpressRateLimitStore(t *testing.T) {
	testenv.RequireBinary(t, "npm")
	dir := t.TempDir()
	for _, name := range []string{"package.json", "package-lock.json", "store.mjs", "store.test.mjs"} {
		text, err := os.ReadFile("../../../examples/counters/" + name)
		if err == nil {
			err = os.WriteFile(dir+"/"+name, text, 0o600)
		}
		if err != nil {
			t.Fatal(err)
		}
	}

	run(t, dir, "npm", "ci", "--prefer-offline", "--no-audit", "--no-fund")
	var urls []string
	for _, n := range startCluster(t) {
		urls = append(urls, "http://"+n.HTTP)
	}

	t.Setenv("HOLDFAST_URLS", strings.Join(urls, ","))
	run(t, dir, "npm", "test")
}
