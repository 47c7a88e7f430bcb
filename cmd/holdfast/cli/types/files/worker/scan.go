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

	"github.com/holdfastdb/holdfast/client/files"
	"github.com/holdfastdb/holdfast/client/queues"
)

// The timeouts for a ping and for a scan.
const pingTimeout, scanTimeout = 5 * time.Second, 10 * time.Minute

// scan implements the "scan" processing step by streaming the file to clamd, the ClamAV daemon.
func scan(ctx context.Context, j *job) (*stepReport, error) {
	if j.file.Size > j.ScanLimit {
		return newReport(files.Unscanned, "it has more than the %d bytes of the worker's --scan-limit", j.ScanLimit), nil
	}

	// If clamd is down, postpone the task instead of failing it, so that an outage does not use up the task's attempts.
	if err := ping(ctx, j.Clamd); err != nil {
		j.Log.Warn("cannot reach clamd; the scan waits", "error", err)
		return nil, queues.Postpone(postponeDelay)
	}

	clamd, err := dial(ctx, j.Clamd, scanTimeout)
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

	resp, sentAll, err := scanStream(clamd, content)
	if err != nil {
		return nil, err
	}
	return verdictOf(resp, sentAll)
}

// dial connects to clamd. All I/O on the connection must finish within timeout.
func dial(ctx context.Context, address string, timeout time.Duration) (net.Conn, error) {
	network := "tcp"
	if strings.Contains(address, "/") {
		network = "unix"
	}

	clamd, err := (&net.Dialer{Timeout: pingTimeout}).DialContext(ctx, network, address)
	if err == nil {
		_ = clamd.SetDeadline(time.Now().Add(timeout)) // fails only on a closed connection
	}
	return clamd, err
}

func ping(ctx context.Context, address string) error {
	clamd, err := dial(ctx, address, pingTimeout)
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

// scanStream sends content with the INSTREAM command, and returns clamd's response. clamd may respond before it has received
// everything, in which case sentAll is false.
func scanStream(clamd net.Conn, content io.Reader) (resp string, sentAll bool, _ error) {
	const maxResponse = 1 << 10
	responses := make(chan string, 1)
	go func() { // read concurrently, because a connection reset would discard an early response
		text, _ := bufio.NewReader(io.LimitReader(clamd, maxResponse)).ReadString(0) // a truncated response is detected below
		_ = clamd.Close()
		responses <- text
	}()

	sendErr, readErr := sendChunks(clamd, content)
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

// sendChunks sends the INSTREAM command and length-prefixed chunks. It sends the empty final chunk only if all content was read.
func sendChunks(clamd io.Writer, content io.Reader) (sendErr, readErr error) {
	const headerSize, chunkSize = 4, 64 << 10
	_, sendErr = io.WriteString(clamd, "zINSTREAM\x00")
	chunk := make([]byte, headerSize+chunkSize)
	for sendErr == nil {
		n, err := content.Read(chunk[headerSize:])
		if err != nil && !errors.Is(err, io.EOF) {
			return nil, err
		}

		if n > 0 {
			binary.BigEndian.PutUint32(chunk, uint32(n))
			_, sendErr = clamd.Write(chunk[:headerSize+n])
		}

		if err != nil && sendErr == nil {
			_, sendErr = clamd.Write(make([]byte, headerSize))
			break
		}
	}

	return sendErr, nil
}

// verdictOf converts clamd's response to a report. A file is clean only if clamd received all of it.
func verdictOf(resp string, sentAll bool) (*stepReport, error) {
	signature, isFound := strings.CutSuffix(strings.TrimPrefix(resp, "stream: "), " FOUND")
	isUnreadable := strings.HasPrefix(signature, "Heuristics.Limits.Exceeded") || strings.HasPrefix(signature, "Heuristics.Encrypted")
	switch {
	case resp == "stream: OK" && sentAll:
		return &stepReport{State: files.Clean}, nil
	case isFound && isUnreadable, strings.Contains(resp, "size limit exceeded"):
		return newReport(files.Unscanned, "clamd could not check all of it: %s", signature), nil
	case isFound:
		return newReport(files.Infected, "%s", signature), nil
	}
	return nil, fmt.Errorf("clamd returned %q", resp)
}
