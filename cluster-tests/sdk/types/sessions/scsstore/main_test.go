package scsstore_test

import (
	"os"
	"testing"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/holdfasttest"
)

// sdk is connected to one real cluster for all tests of the package.
var sdk *client.Client

func TestMain(m *testing.M) {
	os.Exit(holdfasttest.Main(m, 1, func(c *holdfasttest.Cluster) { sdk = c.Client() }))
}
