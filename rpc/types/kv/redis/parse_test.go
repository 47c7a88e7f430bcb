package redis

import (
	"bufio"
	"fmt"
	"io"
	"strings"
	"testing"
	"time"
)

func parserOf(input string, reserve func(int) error) *parser {
	return &parser{in: bufio.NewReaderSize(strings.NewReader(input), 16), reserve: reserve}
}

func TestInlineCommandsHaveTheQuotingOfAShell(t *testing.T) {
	req, err := parserOf(` a  "b c\x41\n\"" 'd\'\n'e ""`+"\n", func(int) error { return nil }).next(true)
	if got, want := fmt.Sprintf("%q", req.args), `["a" "b cA\n\"" "d'\\ne" ""]`; got != want || err != nil {
		t.Errorf("got %s, %v, want %s", got, err, want)
	}
}

func TestCommandWithTooManyArgumentsIsSkipped(t *testing.T) {
	p := parserOf(encode(make([]string, 100_000)...)+"PING\r\n", func(int) error { return nil })
	if req, err := p.next(true); req.err == nil || req.memory > maxRequestMemory || err != nil {
		t.Errorf("got %d bytes and the errors %v and %v, want a skipped command", req.memory, req.err, err)
	}
	if req, err := p.next(true); len(req.args) != 1 || err != nil {
		t.Errorf("the next command is %q, %v, want PING", req.args, err)
	}
}

func FuzzParserReservesWhatItKeepsAndRoundTrips(f *testing.F) {
	for _, seed := range []string{encode("SET", "a", "\r\n"), "*2\r\n*1\r\n", "*1\r\n$536870912\r\n", `GET "a\x4" 'b\''` + "\r\n*0\r\n\r\n"} {
		f.Add(seed, true)
	}

	f.Fuzz(func(t *testing.T, input string, isAuthenticated bool) {
		reserved := 0
		p := parserOf(input, func(n int) error {
			reserved += n
			return nil
		})

		for {
			reserved = 0
			req, err := p.next(isAuthenticated)
			if err != nil {
				return
			}

			var args []string
			for _, arg := range req.args {
				args = append(args, string(arg))
			}
			if size := len(strings.Join(args, "")); size > reserved || reserved != req.memory || reserved > maxRequestMemory {
				t.Fatalf("the request has %d bytes and claims %d, but %d are reserved", size, req.memory, reserved)
			}

			again, err := parserOf(encode(args...), func(int) error { return nil }).next(true)
			if err != nil || fmt.Sprintf("%q", again.args) != fmt.Sprintf("%q", args) {
				t.Fatalf("%q became %q, %v", args, again.args, err)
			}
		}
	})
}

func FuzzCommandsNeverPanic(f *testing.F) {
	f.Add("SET a b EX 1 GET\nMULTI\nINCRBY a 2\nGETEX a PERSIST\nEXEC\nSCAN 0 MATCH [a-\nHELLO 3 SETNAME a\nCOMMAND INFO get\n")
	f.Fuzz(func(t *testing.T, input string) {
		withNode(t, func(n *node) {
			c := n.dial()
			c.send(input + "\r\nQUIT\r\n")
			_ = c.SetReadDeadline(time.Now().Add(time.Minute))
			_, _ = io.Copy(io.Discard, c)
		})
	})
}
