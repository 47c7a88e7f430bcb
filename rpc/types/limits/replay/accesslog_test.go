package replay

import (
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/internal/accesslog"
)

func TestReadLogCountsInvalidLines(t *testing.T) {
	const text = `1.2.3.4 - - [17/May/2015:10:05:03 +0000] "GET / HTTP/1.1" 200 1

garbage
1.2.3.5 - - [17/May/2015:10:05:04 +0000] "GET / HTTP/1.1" 200 1 "-" "x"
`

	var ips []string
	skipped, err := readLog(strings.NewReader(text), func(l *accesslog.Line, _ int) error { ips = append(ips, l.Address); return nil })
	if err != nil || skipped != 1 || strings.Join(ips, " ") != "1.2.3.4 1.2.3.5" {
		t.Errorf("read %v, skipped %d, %v", ips, skipped, err)
	}
}
