package clients

import (
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/internal/testenv"
)

// startPushService starts web-push-testing, which checks the VAPID token of each message and decrypts it as a browser would.
func startPushService(t *testing.T) *node {
	testenv.RequireBinary(t, "npm")
	dir := t.TempDir()
	must(t, os.CopyFS(dir, os.DirFS("testdata/webpush")))
	run(t, dir, "npm", "ci", "--prefer-offline", "--no-audit", "--no-fund")

	service := &node{HTTP: freeAddrs(t, 1)[0]}
	startProgram(t, "node", dir+"/node_modules/web-push-testing/src/bin/server.js", fmt.Sprint(portOf(service.HTTP)))
	return service
}

func TestPushServiceDecryptsWebPush(t *testing.T) {
	type object = map[string]any
	service := startPushService(t)
	holdfast := startCluster(t)[0]

	var provider struct {
		PublicKey string `json:"public_key"`
	}
	settings := object{"kind": "webpush", "from": "mailto:ops@example.com", "hosts": []string{"localhost"}}
	must(t, holdfast.call("PUT", "/api/v1/notification-providers/web", settings, &provider))

	var subscribed struct{ Data object }
	eventually(t, "subscribe", func() error {
		return service.call("POST", "/subscribe", object{"userVisibleOnly": "true", "applicationServerKey": provider.PublicKey}, &subscribed)
	})

	subscription := object{"endpoint": subscribed.Data["endpoint"], "keys": subscribed.Data["keys"]}
	must(t, holdfast.call("PUT", "/api/v1/users/ann/devices/browser", object{"platform": "web", "subscription": subscription}, new(object)))
	template := object{"channels": []string{"push"}, "content": []object{{"title": "Grüße", "body": "Hello"}}}
	must(t, holdfast.call("PUT", "/api/v1/templates/hello", template, new(object)))
	must(t, holdfast.call("POST", "/api/v1/notifications/send", object{"template_id": "hello", "user_ids": []string{"ann"}}, new(object)))

	eventually(t, "the message", func() error {
		var got struct{ Data struct{ Messages []string } }
		err := service.call("POST", "/get-notifications", object{"clientHash": subscribed.Data["clientHash"]}, &got)
		if err == nil && (len(got.Data.Messages) != 1 || !strings.Contains(got.Data.Messages[0], `"title":"Grüße"`)) {
			return fmt.Errorf("got %q, want one with the title", got.Data.Messages)
		}
		return err
	})
}
