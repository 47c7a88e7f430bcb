package clients

import (
	"net/http"
	"testing"
)

func TestExpressSessionStoreWithTenantKey(t *testing.T) {
	dir := npmInstall(t, "../../../examples/sessions")
	n := startNode(t, build(t), "n1", "--bootstrap", "--shards", "1")
	var key struct{ Secret string }
	eventually(t, "create a key", func() error {
		return n.call(http.MethodPost, "/api/v1/keys", map[string]any{"name": "web", "grants": []string{"write:sessions:express*"}}, &key)
	})

	t.Setenv("HOLDFAST_URLS", "http://"+n.HTTP)
	t.Setenv("HOLDFAST_API_KEY", key.Secret)
	run(t, dir, "npm", "test")
}
