package replay

import (
	"bufio"
	"fmt"
	"io"
	"strings"

	"github.com/holdfastdb/holdfast/internal/accesslog"
)

// keyOf returns one field of an access log line. name selects the field, and must be one of Keys.
func keyOf(l *accesslog.Line, name string) string {
	switch name {
	case "ip":
		return l.Address
	case "user":
		return l.User
	case "path":
		return l.Path
	case "user-agent":
		return l.UserAgent
	}
	return ""
}

// Keys lists the parts of a request that can identify a client.
func Keys() []string { return []string{"ip", "user", "path", "user-agent"} }

const maxLogLine = 1 << 20

// readLog parses an access log. It passes every line, in order, to the callback each, with the line's length in bytes. It returns
// the number of lines that it could not parse.
func readLog(r io.Reader, each func(l *accesslog.Line, bytes int) error) (skipped int, err error) {
	scanner := bufio.NewScanner(r)
	scanner.Buffer(make([]byte, 64<<10), maxLogLine)

	for scanner.Scan() {
		text := scanner.Text()
		if strings.TrimSpace(text) == "" {
			continue
		}

		l, err := accesslog.Parse(text)
		if err != nil {
			skipped++
			continue
		}

		if err := each(&l, len(text)+1); err != nil {
			return skipped, err
		}
	}

	if err := scanner.Err(); err != nil {
		return skipped, fmt.Errorf("read the log: %w", err)
	}
	return skipped, nil
}
