package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	notificationspb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/client/notifications"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/internal/testenv/testproc"
)

const (
	mails     = 10_000 // per round
	mailBytes = 1000
	// mailSessions is the number of concurrent connections that smtp-source opens.
	mailSessions = 20
)

const postfixMain = `compatibility_level = 3.6
queue_directory = %[1]s/queue
data_directory = %[1]s/data
myhostname = bench.example
mydestination =
mynetworks = 127.0.0.0/8
inet_protocols = ipv4
alias_maps =
smtp_dns_support_level = disabled
smtpd_peername_lookup = no
in_flow_delay = 0
relayhost = [127.0.0.1]:%[2]s
`

const postfixMaster = `%s inet n - n - - smtpd
cleanup unix n - n - 0 cleanup
qmgr unix n - n 300 1 qmgr
rewrite unix - - n - - trivial-rewrite
bounce unix - - n - 0 bounce
defer unix - - n - 0 bounce
proxymap unix - - n - - proxymap
smtp unix - - n - - smtp
retry unix - - n - - error
anvil unix - - n - 1 anvil
scache unix - - n - 1 scache
`

func runCommand(ctx context.Context, name string, args ...string) error {
	if out, err := exec.CommandContext(ctx, name, args...).CombinedOutput(); err != nil {
		return fmt.Errorf("%s: %w: %s", name, err, out)
	}
	return nil
}

// startPostfix starts a private Postfix instance that listens on addr and relays to sink. Postfix syncs each mail to disk before
// accepting it.
func startPostfix(ctx context.Context, addr, sink string) (stop func(), _ error) {
	dir, err := os.MkdirTemp("", "holdfast-bench-postfix-*") // not under -dir, which the postfix user cannot access
	if err != nil {
		return nil, err
	}

	_, sinkPort, _ := net.SplitHostPort(sink)
	err = errors.Join(
		os.Chmod(dir, 0o755), os.Mkdir(filepath.Join(dir, "queue"), 0o755),
		os.WriteFile(filepath.Join(dir, "main.cf"), fmt.Appendf(nil, postfixMain, dir, sinkPort), 0o644),
		os.WriteFile(filepath.Join(dir, "master.cf"), fmt.Appendf(nil, postfixMaster, addr), 0o644),
	)
	if err == nil {
		err = runCommand(ctx, "postfix", "-c", dir, "start")
	}

	stop = func() {
		_ = runCommand(context.WithoutCancel(ctx), "postfix", "-c", dir, "abort") // fails if Postfix never started
		_ = os.RemoveAll(dir)
	}

	if err != nil {
		stop()
		return nil, fmt.Errorf("start Postfix, which needs the Debian package postfix and root: %w", err)
	}
	return stop, nil
}

// mailRate returns the throughput in mails per second, from the call to send until smtp-sink has received them all.
func mailRate(ctx context.Context, sink string, send func(context.Context) error) (float64, error) {
	ctx, cancel := context.WithTimeout(ctx, 5*time.Minute)
	defer cancel()

	// The sink exits before it acknowledges the last mail, so one mail per round is retried.
	receiver := exec.CommandContext(ctx, "smtp-sink", "-u", "nobody", "-M", strconv.Itoa(mails), sink, "256")
	if err := receiver.Start(); err != nil {
		return 0, err
	}

	err := sleep.For(ctx, 500*time.Millisecond) // give smtp-sink time to listen
	begin := time.Now()
	if err == nil {
		err = send(ctx)
	}
	if err != nil {
		cancel()
	}

	err = errors.Join(err, receiver.Wait())
	return mails / time.Since(begin).Seconds(), err
}

// measureMail compares email throughput with Postfix. Both deliver to smtp-sink.
func (s *settings) measureMail(ctx context.Context, _ *holdfastPeer, n *notifier) (string, error) {
	addrs, err := testproc.FreeAddrs(ctx, 3)
	if err != nil {
		return "", err
	}

	relay := addrs[0]
	peerSink := addrs[1]
	ownSink := addrs[2]

	_, err = n.api.PutTemplate(ctx, "mail", notifications.TemplateConfig{
		Channels: []notifications.Channel{notifications.Email},
		Content:  []notifications.Content{{Title: "Hello {{.name}}", Body: strings.Repeat("A line of a mail.\n", mailBytes/18)}},
	})
	if err == nil {
		err = inParallel(mails, func(i int) error {
			_, err := n.api.PutProfile(ctx, n.users[i], notifications.ProfileConfig{Email: fmt.Sprint("user", i, "@example.com")})
			return err
		})
	}

	if err != nil {
		return "", err
	}

	var own, peer []float64
	for round := range s.rounds {
		stop, err := startPostfix(ctx, relay, peerSink)
		if err != nil {
			return "", err
		}

		rate, err := mailRate(ctx, peerSink, func(ctx context.Context) error {
			return runCommand(ctx, "smtp-source", "-d", "-s", strconv.Itoa(mailSessions), "-m", strconv.Itoa(mails), "-l", strconv.Itoa(mailBytes),
				"-f", "shop@example.com", "-t", "user@example.com", relay)
		})

		stop()
		if peer = append(peer, rate); err != nil {
			return "", err
		}

		if rate, err = n.holdfastMailRate(ctx, ownSink, round); err != nil {
			return "", err
		}

		own = append(own, rate)
		fmt.Printf("round %d  emails/s: postfix %.0f, holdfast %.0f\n", round+1, peer[round], rate)
	}

	return fmt.Sprintf("Holdfast delivers %d emails (%d bytes, one API call each) to `smtp-sink` at %.0f emails/s. One Postfix, fed by `smtp-source`, delivers %.0f emails/s (%.2f×).",
		mails, mailBytes, median(own), median(peer), median(own)/median(peer)), nil
}

// holdfastMailRate returns Holdfast's throughput in mails per second.
func (n *notifier) holdfastMailRate(ctx context.Context, sink string, round int) (float64, error) {
	// Changing the provider resets its circuit breaker, which opened when the previous sink exited.
	from := fmt.Sprint("shop", round, "@example.com")
	provider := &notificationspb.Provider{Name: "mail", Kind: "smtp", Url: "smtp://" + sink + "?tls=off", From: from}
	if _, err := n.api.PutProvider(ctx, provider); err != nil {
		return 0, err
	}

	return mailRate(ctx, sink, func(ctx context.Context) error {
		return inParallel(mails, func(i int) error {
			_, err := n.api.Send(ctx, "mail", n.users[i:i+1], &notifications.SendOptions{Variables: map[string]int{"name": i}})
			return err
		})
	})
}
