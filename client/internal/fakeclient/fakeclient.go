// Package fakeclient connects the SDK to a fake cluster, for tests.
package fakeclient

import (
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/internal/conn/fake"
)

// Dial returns a client that is closed at the end of the test. If addrs is empty, the first node is the seed address.
func Dial(f *fake.Cluster, timeout time.Duration, addrs ...string) *client.Client {
	f.T.Helper()
	c, err := client.Dial(f.T.Context(), client.Config{Addrs: f.Seeds(addrs...), Timeout: timeout, Dial: f.Dial})
	if err != nil {
		f.T.Fatal(err)
	}
	f.T.Cleanup(func() { _ = c.Close() })
	return c
}
