package beanstalk

import (
	"bufio"
	"errors"
	"math"
	"strconv"
	"strings"

	"github.com/holdfastdb/holdfast/rpc/types/queues"
)

// Limits of the protocol, in bytes. A line includes its CRLF.
const maxLine, maxName = 224, 200

const (
	digits    = "0123456789"
	nameChars = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ" + digits + "-+/;.$_()"
)

// errorReply is an error whose text is sent to the client as the protocol reply.
type errorReply string

func (r errorReply) Error() string { return string(r) }

const (
	errBadFormat    errorReply = "BAD_FORMAT"
	errUnknown      errorReply = "UNKNOWN_COMMAND"
	errTooBig       errorReply = "JOB_TOO_BIG"
	errExpectedCRLF errorReply = "EXPECTED_CRLF"
	errNotFound     errorReply = "NOT_FOUND"
	errNotIgnored   errorReply = "NOT_IGNORED"
	errTimedOut     errorReply = "TIMED_OUT"
	errDeadlineSoon errorReply = "DEADLINE_SOON"
	errOutOfMemory  errorReply = "OUT_OF_MEMORY"
	errInternal     errorReply = "INTERNAL_ERROR"
)

// prefixes lists the prefixes of all commands. The first match wins: beanstalkd treats "statsx" as a malformed stats, and "put"
// without a space as an unknown command.
var prefixes = [...]string{
	"put ", "delete ", "reserve-with-timeout ", "reserve-job ", "reserve", "release ", "bury ", "touch ",
	"use ", "watch ", "ignore ", "kick ", "kick-job ", "peek ", "peek-ready", "peek-delayed", "peek-buried",
	"stats-job ", "stats-tube ", "stats", "list-tubes-watched", "list-tube-used", "list-tubes", "pause-tube", "quit",
}

// request is a parsed command line. Durations are in seconds.
type request struct {
	command, tube                     string
	id                                uint64
	priority, delay, ttr, size, bound uint32
	timeout                           int64 // negative means no timeout
}

// readLine returns the next line without its CRLF. It skips a line that is too long and returns errBadFormat.
func readLine(r *bufio.Reader) (string, error) {
	var line [maxLine]byte
	var previous byte
	for n := 0; ; n = min(n+1, maxLine) {
		b, err := r.ReadByte()
		switch end := previous == '\r' && b == '\n'; {
		case err != nil:
			return "", err
		case end && n == maxLine:
			return "", errBadFormat
		case end:
			return string(line[:n-1]), nil
		case n < maxLine:
			line[n] = b
		}
		previous = b
	}
}

// parse parses a line as beanstalkd 1.12 does. If it returns an error, request.command is set only in the cases where beanstalkd still
// counts the command in its stats.
func parse(line string, maxJobSize int) (request, error) {
	if strings.IndexByte(line, 0) >= 0 {
		return request{}, errBadFormat
	}

	for _, prefix := range &prefixes {
		if rest, ok := strings.CutPrefix(line, prefix); ok {
			return parseArguments(strings.TrimSuffix(prefix, " "), &scanner{rest: rest}, maxJobSize)
		}
	}
	return request{}, errUnknown
}

func parseArguments(command string, s *scanner, maxJobSize int) (request, error) {
	req := request{command: command}
	switch command {
	case "put":
		req.priority, req.delay, req.ttr, req.size = s.uint32(), s.uint32(), s.uint32(), s.uint32()
		if int64(req.size) > int64(maxJobSize) { // the body is skipped, whatever follows in the line
			s.rest = ""
		}
		if !s.bad && s.rest != "" {
			return req, errBadFormat
		}
	case "delete", "reserve-job", "touch", "kick-job", "peek", "stats-job":
		req.id = s.number(64)
	case "release":
		req.id, req.priority, req.delay = s.number(64), s.uint32(), s.uint32()
	case "bury":
		req.id, req.priority = s.number(64), s.uint32()
	case "use", "watch", "ignore", "stats-tube":
		req.tube = s.name()
	case "pause-tube":
		s.take(" ")
		req.tube, req.delay = s.name(), s.uint32()
	case "reserve":
		req.timeout = -1
	case "reserve-with-timeout":
		n, err := s.signedNumber()
		req.timeout, s.bad = min(n, math.MaxUint32), errors.Is(err, strconv.ErrRange)
	case "kick":
		n, err := s.signedNumber()
		req.bound = uint32(min(uint64(n), math.MaxUint32))
		s.bad = err != nil
	case "quit":
		s.rest = ""
	}

	if s.bad || s.rest != "" {
		return request{}, errBadFormat
	}
	return req, nil
}

// scanner reads arguments and remembers whether one was malformed.
type scanner struct {
	rest string
	bad  bool
}

func (s *scanner) take(chars string) string {
	all := s.rest
	s.rest = strings.TrimLeft(all, chars)
	return all[:len(all)-len(s.rest)]
}

func (s *scanner) number(bits int) uint64 {
	s.take(" ")
	n, err := strconv.ParseUint(s.take(digits), 10, bits)
	s.bad = s.bad || err != nil
	return n
}

func (s *scanner) uint32() uint32 { return uint32(s.number(32)) }

// signedNumber reads a number with an optional sign, and drops the rest of the line.
func (s *scanner) signedNumber() (int64, error) {
	s.take(" \t\n\v\f")
	text := s.take("+-") + s.take(digits)
	s.rest = ""
	return strconv.ParseInt(text, 10, 64)
}

func (s *scanner) name() string {
	name := s.take(nameChars)
	s.bad = s.bad || !validName(name)
	return name
}

func validName(name string) bool {
	return queues.CheckName("tube", name) == nil && len(name) <= maxName && name[0] != '-' && strings.TrimLeft(name, nameChars) == ""
}
