package clients

import (
	"bufio"
	"flag"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"os/exec"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/internal/testenv"
	"github.com/holdfastdb/holdfast/internal/testenv/testproc"
)

var sequences = flag.Int("sequences", 3, "number of random command sequences to compare with beanstalkd")

const sequenceLength, connections = 500, 3

var (
	jobNumber = regexp.MustCompile(`#\d+`)
	jobID     = regexp.MustCompile(`(?m)^(INSERTED|RESERVED|FOUND|id:) (\d+)\b`)
	// volatileStats matches the statistics that depend on the clock or the process.
	volatileStats = regexp.MustCompile(`(?m)^(age|time-left|pause-time-left|pid|version|rusage-.time|uptime|binlog-max-size|hostname|os|platform): .*|^id: \w{16}$`)
)

func startBeanstalkd(t *testing.T) (addr string) {
	if version, _ := exec.CommandContext(t.Context(), "beanstalkd", "-v").Output(); string(version) != "beanstalkd 1.12\n" {
		t.Logf("beanstalkd -v printed %q", version)
		testenv.SkipMissing(t, "beanstalkd 1.12")
	}

	cmd := exec.CommandContext(t.Context(), "beanstalkd", "-l", "127.0.0.1", "-p", "0", "-V", "-z", fmt.Sprint(maxJobSize))
	return testproc.MustStart(t, cmd).AwaitLog(t, `(?m)^bind \d+ (\S+)\n`)[1]
}

// beanstalkServer is one of the two servers under comparison. Job IDs differ between them, so commands and replies use #n for the ID
// of the n-th job that was put.
type beanstalkServer struct {
	t          *testing.T
	addr, tube string
	conns      [connections]*net.TCPConn
	ids        []string
}

func (s *beanstalkServer) connect(i int) {
	c, err := net.Dial("tcp", s.addr)
	for begin := time.Now(); err != nil && time.Since(begin) < time.Minute; { // beanstalkd prints its address before it listens
		time.Sleep(10 * time.Millisecond)
		c, err = net.Dial("tcp", s.addr)
	}

	must(s.t, err)
	s.conns[i] = c.(*net.TCPConn)
	s.send(i, "watch "+s.tube)
}

// hangUp closes a connection and waits until the server has noticed.
func (s *beanstalkServer) hangUp(i int) {
	must(s.t, s.conns[i].SetDeadline(time.Now().Add(time.Minute)))
	must(s.t, s.conns[i].CloseWrite())
	_, err := io.ReadAll(s.conns[i])
	must(s.t, err)
	must(s.t, s.conns[i].Close())
}

// send sends text on connection i and returns all replies. Malformed text can produce several replies, so send appends two "use"
// commands and reads until it sees their replies.
func (s *beanstalkServer) send(i int, text string) string {
	text = jobNumber.ReplaceAllStringFunc(text, func(number string) string {
		if n, _ := strconv.Atoi(number[1:]); n < len(s.ids) {
			return s.ids[n]
		}
		return "0"
	})

	must(s.t, s.conns[i].SetDeadline(time.Now().Add(time.Minute)))
	_, err := fmt.Fprintf(s.conns[i], "%s\r\nuse end\r\nuse %s\r\n", text, s.tube)
	must(s.t, err)

	in := bufio.NewReader(s.conns[i])
	replies := ""
	end := "USING end\r\nUSING " + s.tube + "\r\n"
	for !strings.HasSuffix(replies, end) {
		line, err := in.ReadString('\n')
		if err != nil {
			s.t.Fatalf("%s after %.300q: got %.300q, %v", s.addr, text, replies, err)
		}

		var size int
		if _, err := fmt.Sscanf(line, "OK %d", &size); err == nil {
			line = "OK\r\n" + s.readYAML(in, size)
		}
		replies += line
	}

	return jobID.ReplaceAllStringFunc(strings.TrimSuffix(replies, end), func(match string) string {
		word, id, _ := strings.Cut(match, " ")
		if word == "INSERTED" {
			s.ids = append(s.ids, id)
		}
		return fmt.Sprintf("%s #%d", word, slices.Index(s.ids, id))
	})
}

// readYAML reads a YAML reply of size bytes and normalizes it: volatile values are removed and lists are sorted.
func (s *beanstalkServer) readYAML(in io.Reader, size int) string {
	body := make([]byte, size+2)
	if _, err := io.ReadFull(in, body); err != nil || string(body[size:]) != "\r\n" {
		s.t.Fatalf("got %q, %v; want %d bytes and CRLF", body, err, size)
	}

	lines := strings.SplitAfter(volatileStats.ReplaceAllString(string(body), "$1"), "\n")
	if strings.HasPrefix(lines[1], "- ") {
		slices.Sort(lines)
	}
	return strings.Join(lines, "")
}

// commandGenerator generates random commands whose replies do not depend on timing: a reserve command never blocks, and no
// timeout expires.
type commandGenerator struct {
	*rand.Rand
	tube     string
	jobs     int
	reserved [connections]int // per connection: the most recently reserved job
	delays   []int            // distinct, so that the order of delayed jobs is deterministic
}

func (c *commandGenerator) pick(choices ...string) string { return choices[c.IntN(len(choices))] }

func (c *commandGenerator) next(step, conn int) string {
	job := fmt.Sprint("#", []int{c.reserved[conn], c.reserved[conn], max(c.jobs-c.IntN(4), 0), c.IntN(c.jobs + 1)}[c.IntN(4)])
	priority := c.pick("0", "1", "1", "5", "1023", "1024", "4294967295")
	delay := c.pick("0", "0", fmt.Sprint(3600*(1+c.delays[step])))
	body := c.pick("", "x", "a\r\nb", "\x00\xff", fmt.Sprint(step), strings.Repeat("y", 5000))

	switch c.IntN(9) {
	case 0:
		return fmt.Sprintf("put %s %s %s %d\r\n%s", priority, delay, c.pick("3600", "100000", "4294967295"), len(body), body)
	case 1, 2:
		return c.pick("reserve-with-timeout 0", "reserve-with-timeout 0", "reserve-job "+job)
	case 3, 4:
		return c.pick("delete "+job, "touch "+job, "bury "+job+" "+priority, "release "+job+" "+priority+" "+delay)
	case 5:
		return c.pick("peek "+job, "peek-ready", "peek-delayed", "peek-buried", "kick-job "+job, "kick "+c.pick("0", "1", "2", "100"))
	case 6:
		return c.pick("stats-job "+job, "stats-job "+job, "stats-tube "+c.tube)
	case 7:
		tube := c.pick("default", "a-+/;.$_()", strings.Repeat("n", 200))
		return c.pick("watch "+tube, "ignore "+tube, "stats-tube "+tube, "watch "+c.tube, c.pick("ignore "+c.tube, "stats", "list-tubes"),
			"list-tubes-watched", "list-tube-used", "pause-tube "+c.pick(c.tube+" 0", c.tube+" 0", c.tube+" 0", c.tube+" 3600", "none 1"))
	}

	return c.malformed(job)
}

func (c *commandGenerator) malformed(job string) string {
	if c.IntN(3) == 0 {
		return c.pick("put", "put 1 0 3600", "put 1 0 3600 1 \r\nx", "put  1  0  3600  01\r\nx", "put 1 0 3600 1\r\nxyz", "put 1 0 3600 -1",
			"put 4294967296 0 3600 1\r\nx", fmt.Sprintf("put 1 0 3600 %d?\r\n%s", maxJobSize+1, strings.Repeat("z", maxJobSize+1)),
			"reserve ", "reserve-with-timeout", "reserve-with-timeout x", "reserve-with-timeout 0 1", "reserve-with-timeout 99999999999999999999",
			"use "+strings.Repeat("n", 201), strings.Repeat("l", 222), strings.Repeat("l", 300), strings.Repeat("l", 5000), "stats\nstats",
			"pause-tube", "pause-tube "+c.tube, "pause-tube  "+c.tube+"  0", "delete "+job+" ", "peek  0"+job, "bury "+job, "release "+job+" 1")
	}

	line := c.pick("", "STATS", "delete", "release", "bury", "touch", "kick", "kick-job", "peek", "peek-ready", "reserve-job", "use",
		"ignore", "stats", "stats-job", "stats-tube", "list-tubes", "list-tube-used", "list-tubes-watched")
	for range c.IntN(4) {
		line += c.pick(" ", " ", "  ", "\t", "_") + c.pick("", "0", "-1", "+0", "0x", "x", "\x00", "é", "99999999999999999999")
	}
	return line
}

func compareWithBeanstalkd(t *testing.T, addr string) {
	reference := startBeanstalkd(t)
	seen := make(map[string]int)
	for seed := range *sequences {
		tube := fmt.Sprint("tube", seed)
		compareSequence(t, uint64(seed), &beanstalkServer{t: t, addr: addr, tube: tube}, &beanstalkServer{t: t, addr: reference, tube: tube}, seen)
	}

	t.Log("replies:", seen)
	for reply := range strings.FieldsSeq("INSERTED RESERVED TIMED_OUT DELETED RELEASED BURIED TOUCHED KICKED FOUND NOT_FOUND PAUSED OK BAD_FORMAT UNKNOWN_COMMAND") {
		if seen[reply] == 0 {
			t.Errorf("no command got the reply %s", reply)
		}
	}
}

// compareSequence sends the same random commands to both servers and compares the replies. It counts the reply kinds in seen.
func compareSequence(t *testing.T, seed uint64, holdfast, reference *beanstalkServer, seen map[string]int) {
	random := rand.New(rand.NewPCG(seed, 0))
	c := commandGenerator{Rand: random, tube: holdfast.tube, delays: random.Perm(sequenceLength)}

	both := func(f func(*beanstalkServer, int), conn int) {
		f(holdfast, conn)
		f(reference, conn)
	}

	for conn := range connections {
		both((*beanstalkServer).connect, conn)
	}

	var history []string
	for step := range sequenceLength {
		conn := c.IntN(connections)
		if c.IntN(40) == 0 {
			both((*beanstalkServer).hangUp, conn)
			both((*beanstalkServer).connect, conn)
			history = append(history, fmt.Sprintf("%d reconnects", conn))
		}

		text := c.next(step, conn)
		got := holdfast.send(conn, text)
		want := reference.send(conn, text)

		history = append(history, fmt.Sprintf("%d %.60q: %.40q", conn, text, want))
		if got != want {
			t.Fatalf("sequence %d:\n%s\ngot  %.2000q\nwant %.2000q", seed, strings.Join(history, "\n"), got, want)
		}

		seen[strings.Fields(want)[0]]++
		c.jobs = len(reference.ids)
		_, _ = fmt.Sscanf(want, "RESERVED #%d", &c.reserved[conn]) // only a RESERVED reply matches and updates c.reserved
	}

	for conn := range connections {
		both((*beanstalkServer).hangUp, conn)
	}
}
