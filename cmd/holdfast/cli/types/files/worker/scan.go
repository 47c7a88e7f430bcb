package worker

import (
	"bufio"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"strings"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	"github.com/holdfastdb/holdfast/client/files"
	"github.com/holdfastdb/holdfast/client/queues"
)

// The timeouts for a ping and for a scan.
const pingTime, scanTime = 5 * time.Second, 10 * time.Minute

func scan(ctx context.Context, j *job) (*files.Report, error) {
	if j.file.Size > j.ScanLimit {
		return newReport(pb.Unscanned, "it has more than the %d bytes of the worker's --scan-limit", j.ScanLimit), nil
	}

	// If clamd is down, postpone the task. Only failures while clamd is up count as attempts.
	if err := ping(ctx, j.Clamd); err != nil {
		j.Log.Warn("cannot reach clamd; the scan waits", "error", err)
		return nil, queues.Postpone(postponeDelay)
	}

	clamd, err := dial(ctx, j.Clamd, scanTime)
	if err != nil {
		return nil, err
	}
	defer clamd.Close()
	defer context.AfterFunc(ctx, func() { _ = clamd.Close() })()

	content, err := j.open(ctx)
	if err != nil {
		return nil, err
	}
	defer content.Close()

	resp, isWhole, err := scanStream(clamd, content)
	if err != nil {
		return nil, err
	}
	return verdictOf(resp, isWhole)
}

// dial connects to clamd, and sets the connection's deadline to limit from now.
func dial(ctx context.Context, address string, limit time.Duration) (net.Conn, error) {
	network := "tcp"
	if strings.Contains(address, "/") {
		network = "unix"
	}

	clamd, err := (&net.Dialer{Timeout: pingTime}).DialContext(ctx, network, address)
	if err == nil {
		_ = clamd.SetDeadline(time.Now().Add(limit)) // it fails only on a closed connection
	}
	return clamd, err
}

func ping(ctx context.Context, address string) error {
	clamd, err := dial(ctx, address, pingTime)
	if err != nil {
		return err
	}
	defer clamd.Close()

	if _, err := io.WriteString(clamd, "zPING\x00"); err != nil {
		return err
	}

	resp := make([]byte, len("PONG"))
	if _, err := io.ReadFull(clamd, resp); err != nil || string(resp) != "PONG" {
		return errors.Join(err, fmt.Errorf("got %q for a ping", resp))
	}
	return nil
}

// scanStream sends content with the INSTREAM command, and returns clamd's response. clamd may respond before it has received everything, in
// which case isWhole is false.
func scanStream(clamd net.Conn, content io.Reader) (resp string, isWhole bool, _ error) {
	const maxResponse = 1 << 10
	responses := make(chan string, 1)
	go func() { // read concurrently, because a connection reset would discard an early response
		text, _ := bufio.NewReader(io.LimitReader(clamd, maxResponse)).ReadString(0) // a truncated response is detected below
		_ = clamd.Close()
		responses <- text
	}()

	sendErr, readErr := stream(clamd, content)
	if readErr != nil {
		_ = clamd.Close()
	}

	resp, isComplete := strings.CutSuffix(<-responses, "\x00")
	if readErr != nil {
		return "", false, readErr
	}
	if !isComplete {
		return "", false, errors.Join(errors.New("clamd has closed the connection without a response"), sendErr)
	}
	return resp, sendErr == nil, nil
}

// stream sends the INSTREAM command and length-prefixed chunks. It sends the zero-length terminator only if all content was read.
func stream(clamd io.Writer, content io.Reader) (sendErr, readErr error) {
	const header, pieceSize = 4, 64 << 10
	_, sendErr = io.WriteString(clamd, "zINSTREAM\x00")
	piece := make([]byte, header+pieceSize)
	for sendErr == nil {
		n, err := content.Read(piece[header:])
		if err != nil && !errors.Is(err, io.EOF) {
			return nil, err
		}

		if n > 0 {
			binary.BigEndian.PutUint32(piece, uint32(n))
			_, sendErr = clamd.Write(piece[:header+n])
		}

		if err != nil && sendErr == nil {
			_, sendErr = clamd.Write(make([]byte, header))
			break
		}
	}

	return sendErr, nil
}

func verdictOf(resp string, isWhole bool) (*files.Report, error) {
	signature, isFound := strings.CutSuffix(strings.TrimPrefix(resp, "stream: "), " FOUND")
	isUnreadable := strings.HasPrefix(signature, "Heuristics.Limits.Exceeded") || strings.HasPrefix(signature, "Heuristics.Encrypted")
	switch {
	case resp == "stream: OK" && isWhole:
		return &files.Report{State: pb.Clean}, nil
	case isFound && isUnreadable, strings.Contains(resp, "size limit exceeded"):
		return newReport(pb.Unscanned, "clamd could not check all of it: %s", signature), nil
	case isFound:
		return newReport(pb.Infected, "%s", signature), nil
	}
	return nil, fmt.Errorf("clamd returned %q", resp)
}
