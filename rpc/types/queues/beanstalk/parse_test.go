package beanstalk

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"strings"
	"testing"
)

// format returns the canonical command line for req. It is the inverse of parse.
func format(req request) string {
	switch req.command {
	case "put":
		return fmt.Sprint("put ", req.priority, req.delay, req.ttr, req.size)
	case "release":
		return fmt.Sprint("release ", req.id, req.priority, req.delay)
	case "bury":
		return fmt.Sprint("bury ", req.id, req.priority)
	case "kick":
		return fmt.Sprint("kick ", req.bound)
	case "reserve-with-timeout":
		return fmt.Sprint("reserve-with-timeout ", req.timeout)
	case "pause-tube":
		return fmt.Sprint("pause-tube ", req.tube, " ", req.delay)
	case "delete", "reserve-job", "touch", "kick-job", "peek", "stats-job":
		return fmt.Sprint(req.command, " ", req.id)
	}

	return strings.TrimSpace(req.command + " " + req.tube)
}

func FuzzParse(f *testing.F) {
	for _, prefix := range &prefixes {
		f.Add(prefix + "\r\n" + prefix + "1\r\n" + prefix + "1 2\r\n" + prefix + "1 2 3\r\n" + prefix + "1 2 3 4\r\n")
	}

	f.Add(strings.Repeat("x", maxLine-2) + "\r\n" + strings.Repeat("x", maxLine-1) + "\r\n\r\r\n\nkick -1x\r\nuse \x00\r\nrest")
	f.Fuzz(func(t *testing.T, input string) {
		in := bufio.NewReader(strings.NewReader(input))
		lines := strings.Split(input, "\r\n")
		for _, want := range lines[:len(lines)-1] {
			var wantErr error
			if len(want)+2 > maxLine {
				want = ""
				wantErr = errBadFormat
			}

			if got, err := readLine(in); got != want || !errors.Is(err, wantErr) {
				t.Fatalf("got line %q, %v; want %q, %v", got, err, want, wantErr)
			}

			req, err := parse(want, DefaultJobSize)
			if errors.Is(err, errBadFormat) || errors.Is(err, errUnknown) {
				continue
			}

			if again, err := parse(format(req), DefaultJobSize); err != nil || again != req {
				t.Fatalf("%q is %+v, but %q is %+v, %v", want, req, format(req), again, err)
			}
		}

		if got, err := readLine(in); !errors.Is(err, io.EOF) {
			t.Fatalf("after the last CRLF: got %q, %v; want EOF", got, err)
		}
	})
}
