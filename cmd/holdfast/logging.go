package main

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"os"
	"slices"
	"strings"

	"google.golang.org/grpc/grpclog"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

// uniqueKeys renames duplicate keys in a log line, because JSON parsers disagree on how to handle duplicate keys.
type uniqueKeys struct {
	slog.Handler
	taken []string // keys that are already used by the handler or by Logger.With
}

func newUniqueKeys(h slog.Handler) slog.Handler {
	return uniqueKeys{h, []string{slog.TimeKey, slog.LevelKey, slog.MessageKey}}
}

// Handle implements slog.Handler.
func (h uniqueKeys) Handle(ctx context.Context, r slog.Record) error {
	attrs := make([]slog.Attr, 0, r.NumAttrs())
	r.Attrs(func(a slog.Attr) bool {
		attrs = append(attrs, a)
		return true
	})

	attrs, _ = h.rename(attrs)
	line := slog.NewRecord(r.Time, r.Level, r.Message, r.PC)
	line.AddAttrs(attrs...)
	return h.Handler.Handle(ctx, line)
}

// WithAttrs implements slog.Handler.
func (h uniqueKeys) WithAttrs(attrs []slog.Attr) slog.Handler {
	attrs, taken := h.rename(slices.Clone(attrs))
	return uniqueKeys{h.Handler.WithAttrs(attrs), taken}
}

// WithGroup implements slog.Handler. A slog group is a nested object, so it may reuse keys of the enclosing object.
func (h uniqueKeys) WithGroup(name string) slog.Handler {
	return uniqueKeys{h.Handler.WithGroup(name), nil}
}

// rename makes keys unique, as in node, node_2, node_3. It also returns all keys that are now in use.
func (h uniqueKeys) rename(attrs []slog.Attr) (renamed []slog.Attr, taken []string) {
	taken = slices.Clone(h.taken)
	for i, a := range attrs {
		for n := 2; slices.Contains(taken, attrs[i].Key); n++ {
			attrs[i].Key = fmt.Sprintf("%s_%d", a.Key, n)
		}
		taken = append(taken, attrs[i].Key)
	}
	return attrs, taken
}

// newLogger returns the logger of a server. Outside of tests, it also redirects the global loggers of slog and gRPC to
// it.
func newLogger(c *cli.CLI, cfg *serverConfig) (*slog.Logger, error) {
	direct, err := cfg.logger(c.Stderr)
	if err != nil {
		return nil, err
	}

	logger, err := cfg.logger(&logQueue{out: c.Stderr, dropped: func(lines int) {
		direct.Warn("log lines were dropped because the log output was blocked", "lines", lines)
	}})
	if err == nil && c.Stderr == os.Stderr {
		slog.SetDefault(logger)
		if logger.Enabled(context.Background(), slog.LevelDebug) {
			grpclog.SetLoggerV2(grpcLog{logger})
		} else {
			grpclog.SetLoggerV2(grpclog.NewLoggerV2(io.Discard, io.Discard, io.Discard))
		}
	}

	return logger, err
}

// logExitError handles the error with which a server exits. With --log-format json it logs the error and marks it as logged, so that
// standard error contains only JSON.
func (c *serverConfig) logExitError(logger *slog.Logger, err error) error {
	if err == nil || c.logFormat != "json" {
		return err
	}
	logger.Error("node stopped with an error", "error", cli.RedactSecrets(err.Error()))
	return &cli.ExitError{Code: cli.ExitCode(err), Err: err, Logged: true}
}

// grpcLog writes gRPC's own log messages at debug level. That level is enough, because important problems also surface as RPC errors.
type grpcLog struct{ log *slog.Logger }

func (l grpcLog) write(text string) { l.log.Debug("grpc", "detail", strings.TrimSpace(text)) }

func (l grpcLog) Info(args ...any)                    { l.write(fmt.Sprint(args...)) }
func (l grpcLog) Infoln(args ...any)                  { l.write(fmt.Sprintln(args...)) }
func (l grpcLog) Infof(format string, args ...any)    { l.write(fmt.Sprintf(format, args...)) }
func (l grpcLog) Warning(args ...any)                 { l.write(fmt.Sprint(args...)) }
func (l grpcLog) Warningln(args ...any)               { l.write(fmt.Sprintln(args...)) }
func (l grpcLog) Warningf(format string, args ...any) { l.write(fmt.Sprintf(format, args...)) }
func (l grpcLog) Error(args ...any)                   { l.write(fmt.Sprint(args...)) }
func (l grpcLog) Errorln(args ...any)                 { l.write(fmt.Sprintln(args...)) }
func (l grpcLog) Errorf(format string, args ...any)   { l.write(fmt.Sprintf(format, args...)) }
func (l grpcLog) Fatal(args ...any)                   { l.fatal(fmt.Sprint(args...)) }
func (l grpcLog) Fatalln(args ...any)                 { l.fatal(fmt.Sprintln(args...)) }
func (l grpcLog) Fatalf(format string, args ...any)   { l.fatal(fmt.Sprintf(format, args...)) }
func (l grpcLog) V(int) bool                          { return false }

func (l grpcLog) fatal(text string) {
	l.log.Error("fatal error in gRPC, stopping the process", "error", strings.TrimSpace(text))
	os.Exit(cli.ExitRejected)
}
