package main

import (
	"cmp"
	"fmt"
	"runtime/trace"
	"slices"
	"strings"
	"time"

	"github.com/spf13/pflag"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/monitor"
)

// origins maps a flag name to the source of its value: "flag", "environment" or "file".
type origins map[string]string

// record records the origin of the flags that were set since the last call.
func (o origins) record(flags *pflag.FlagSet, origin string) {
	flags.Visit(func(f *pflag.Flag) { o[f.Name] = cmp.Or(o[f.Name], origin) })
}

// settings lists the flags with their values and origins. Values that may be secret are redacted.
func (o origins) settings(flags *pflag.FlagSet) (list []*pb.NodeSetting) {
	flags.VisitAll(func(f *pflag.Flag) {
		if f.Name == "help" {
			return
		}

		value := f.Value.String()
		if values, ok := f.Value.(pflag.SliceValue); ok {
			value = strings.Join(values.GetSlice(), ",")
		}
		if value != "" && mayBeSecret(f.Name, value) {
			value = "(hidden)"
		}

		list = append(list, &pb.NodeSetting{Name: f.Name, Value: strings.ToValidUTF8(value, "?"), Origin: cmp.Or(o[f.Name], "default")})
	})

	return list
}

// mayBeSecret reports whether a setting must be hidden. Nodes read their secrets from files, but a shell command or a URL
// can contain one too.
func mayBeSecret(name, value string) bool {
	last := name[strings.LastIndexByte(name, '-')+1:]
	return slices.Contains([]string{"command", "secret", "token", "password", "salt"}, last) ||
		(strings.Contains(value, "://") && strings.ContainsAny(value, "@?"))
}

// startRecorder starts the flight recorder if --flight-recorder is set. A process can have only one.
func (c *serverConfig) startRecorder() (stop func(), err error) {
	if !c.flightRecorder {
		return func() {}, nil
	}

	c.monitor.Recorder = trace.NewFlightRecorder(trace.FlightRecorderConfig{MinAge: 10 * time.Second, MaxBytes: 8 << 20})
	if err := c.monitor.Recorder.Start(); err != nil {
		return nil, fmt.Errorf("--flight-recorder: %w", err)
	}
	return c.monitor.Recorder.Stop, nil
}
