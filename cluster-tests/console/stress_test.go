package console

import (
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"syscall"
	"testing"
	"time"
)

// responseTime is the time from the request of the page to its last byte.
func (b *tab) responseTime() time.Duration {
	return time.Duration(eval[float64](b, navigation+`.responseEnd - `+navigation+`.requestStart`) * float64(time.Millisecond))
}

func (s *site) manyFlags(t *testing.T) {
	n := size(250, 10_000)
	key := func(i int) string { return fmt.Sprintf("flag-%05d", i) }
	for first := 0; first < n; first += 250 {
		flags := map[string]json.RawMessage{}
		for i := range 250 {
			flags[key(first+i)] = json.RawMessage(withJSON(plainFlag, []any{"on", "about " + key(first+i)}))
		}
		s.call(t, "POST flag-sets/large/apply", `{"flags": %s}`, flags)
	}

	b := s.admin(t, "search")
	b.open("flag-set?project=large")
	checkDuration(t, "the first page of flags", b.responseTime(), 100*time.Millisecond)
	b.awaitText(key(0))

	rows := eval[int](b, `$$('tbody tr').length`)
	if rows > 100 {
		t.Errorf("the first page has %d rows, want at most 100", rows)
	}

	b.follow("Next page")
	b.follow(key(rows))
	b.awaitText("about " + key(rows))

	for i := range n {
		if r, d := s.fetch(t, "flag?project=large&key="+key(i)); r.status != http.StatusOK || !strings.Contains(d.text, "about "+key(i)) {
			t.Fatalf("%s has status %d: %s", d.url, r.status, d.text)
		}
	}
}

// makeN3Leader transfers the leadership of all data shards to n3. The cluster rebalances the leaders after a while.
func (s *site) makeN3Leader(t *testing.T) {
	for _, shard := range []string{"1", "2"} {
		eventually(t, "transfer shard "+shard, func() error {
			r, _ := s.try(t, "POST cluster/shards/"+shard+"/transfer", `{"node": "n3"}`)
			return expect(r.status == http.StatusOK, "status %d: %s", r.status, r.body)
		})
	}
}

func (s *site) stoppedNode(t *testing.T) {
	b := s.admin(t, "search")
	urls := eval[[]string](b, `$$('.side nav a').map((a) => a.getAttribute('href'))`)
	if *full {
		for _, d := range examples(s.pages, 1) {
			if d.path() != "login" {
				urls = append(urls, d.url)
			}
		}
	}

	s.makeN3Leader(t)
	check(t, s.n3.Signal(syscall.SIGSTOP))
	defer s.awaitHealth(t)
	defer func() { check(t, s.n3.Signal(syscall.SIGCONT)) }()

	for _, url := range urls {
		// Pages must stay fast even before the node is detected as unresponsive and its shards have new leaders.
		eventually(t, "open "+url, func() error {
			b.goTo(b.base + url)
			checkDuration(t, url, b.responseTime(), 600*time.Millisecond)
			return expect(b.status() == http.StatusOK && eval[bool](b, `$('#problems').textContent.includes('n3')`), "n3 is not named at %s", b)
		})
	}
}

func (s *site) retryAll(t *testing.T) {
	n := size(2000, 10_000)
	const others = 500
	s.addDeadTasks(t, "imports", "csv", n)
	s.addDeadTasks(t, "imports", "xml", others)
	eventually(t, "wait for dead tasks", func() error {
		got := s.queue(t, "imports").Depth
		return expect(got.Dead == n+others, "got %+v", got)
	})
	b := s.admin(t, "tasks?queue=imports&state=dead&type=csv")
	b.submit("job-start")
	s.makeN3Leader(t)

	// Kill the leader, n3, as soon as the job has retried a task.
	b.allowIncomplete = true
	seen := make(chan queue, 1)
	go func() {
		var q queue
		for q.Depth.Ready == 0 && t.Context().Err() == nil {
			r, _ := s.send("GET", "/api/v1/queues/imports", "") // the request is retried after an error
			_ = json.Unmarshal(r.body, &q)
		}

		_ = s.n3.Signal(syscall.SIGKILL)
		seen <- q
	}()
	b.submit("job-start")
	// Wait until a single job reports that it has changed all n tasks.
	b.await(`$('#content .badge.ok') && $$('.stats dd')[1].textContent === (%s).toLocaleString('en')`, n)
	if q := <-seen; *full && q.Depth.Ready == n {
		t.Error("the job was done before the node was killed")
	}
	if got := s.queue(t, "imports").Depth; got.Ready != n || got.Dead != others {
		t.Errorf("got %+v, want %d ready and %d dead", got, n, others)
	}
}
