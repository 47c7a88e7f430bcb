// Package accesslog parses web server access logs.
package accesslog

import (
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"
)

// Line is one logged request. Its strings are not unescaped, and share memory with the input line.
type Line struct {
	Address, User string
	Time          time.Time
	Method        string
	// Path includes the query string.
	Path                string
	Status              int
	Referrer, UserAgent string
}

const clfTime = "02/Jan/2006:15:04:05 -0700"

// ErrFormat is returned for a line that cannot be parsed.
var ErrFormat = errors.New("not in Combined Log Format")

// Parse reads one line in Combined Log Format (https://httpd.apache.org/docs/2.4/logs.html#combined):
//
//	host ident user [time] "request" status bytes "referer" "user-agent"
//
// The last two fields are optional, so Common Log Format is accepted too.
func Parse(line string) (Line, error) {
	var l Line
	var ok bool
	if l.Address, line, ok = strings.Cut(line, " "); !ok || l.Address == "" {
		return l, ErrFormat
	}

	if _, line, ok = strings.Cut(line, " "); !ok {
		return l, ErrFormat
	}
	if l.User, line, ok = strings.Cut(line, " ["); !ok {
		return l, ErrFormat
	}

	stamp, line, ok := strings.Cut(line, `] `)
	if !ok {
		return l, ErrFormat
	}

	var err error
	if l.Time, err = time.Parse(clfTime, stamp); err != nil {
		return l, fmt.Errorf("%w: %w", ErrFormat, err)
	}

	request, line, ok := cutQuoted(line)
	if !ok {
		return l, ErrFormat
	}

	l.Method, request, _ = strings.Cut(request, " ")
	l.Path, _, _ = strings.Cut(request, " ")
	status, _, _ := strings.Cut(strings.TrimLeft(line, " "), " ")
	l.Status, _ = strconv.Atoi(status) // 0 if it is missing

	if i := strings.IndexByte(line, '"'); i >= 0 {
		if l.Referrer, line, ok = cutQuoted(line[i:]); ok {
			l.UserAgent, _, _ = cutQuoted(strings.TrimLeft(line, " "))
		}
	}
	return l, nil
}

// cutQuoted splits off a leading quoted field. A backslash escapes the next byte.
func cutQuoted(s string) (field, rest string, ok bool) {
	if !strings.HasPrefix(s, `"`) {
		return "", s, false
	}

	for i := 1; i < len(s); i++ {
		switch s[i] {
		case '\\':
			i++
		case '"':
			return s[1:i], s[i+1:], true
		}
	}
	return "", s, false
}
