package limits

import (
	"os"
	"testing"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli/clitest"
)

var shell = clitest.NewFor(New, NewPolicy)

func TestMain(m *testing.M) { os.Exit(shell.Main(m)) }
