package beanstalk

import (
	"context"
	"fmt"

	"github.com/spf13/pflag"

	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/queues"
)

// Type registers the beanstalk listener. It requires queues.Type.
var Type = serve.Type{Options: func() serve.Options { return &Flags{JobSize: DefaultJobSize} }}

// Flags holds the command-line flags of the beanstalk listener.
type Flags struct {
	// Addr is the listen address. If it is empty, the listener is disabled.
	Addr string
	// JobSize is the maximum size of a job's body, in bytes.
	JobSize int
	// KeyFile is the file with the API key that all clients act as. Open lets remote clients connect without a client certificate. See
	// KeyFile and AllowRemote in serve.ThirdPartyPort.
	KeyFile string
	Open    bool
}

// AddFlags implements serve.Options.
func (o *Flags) AddFlags(f *pflag.FlagSet) {
	f.StringVar(&o.Addr, "beanstalk", "", "address for clients of beanstalkd, such as 127.0.0.1:11300")
	f.IntVar(&o.JobSize, "beanstalk-job-size", o.JobSize, "largest job that clients of beanstalkd may put, in bytes")
	f.StringVar(&o.KeyFile, "beanstalk-key-file", "", "file with the API key as which clients of beanstalkd act; read again when it changes")
	f.BoolVar(&o.Open, "beanstalk-open", false, "let everyone who reaches --beanstalk use its key, without a client certificate")
}

// Check implements serve.Options.
func (o *Flags) Check() error {
	if o.JobSize < 1 || o.JobSize > MaxJobSize {
		return fmt.Errorf("--beanstalk-job-size must be 1 to %d", MaxJobSize)
	}
	return nil
}

// Listeners implements serve.Options.
func (o *Flags) Listeners() []serve.Listener {
	start := func(env serve.ThirdPartyEnv) (stop func(context.Context)) {
		limits := Options{MaxJobSize: o.JobSize, Connections: env.Connections, Principal: env.Principal}
		return Start(env.Listener, env.Node, env.Local, env.Log, limits).Close
	}
	port := &serve.ThirdPartyPort{Area: queues.Type.Area, KeyFile: o.KeyFile, AllowRemote: o.Open, Serve: start}
	return []serve.Listener{{Name: "beanstalk", Addr: o.Addr, ThirdParty: port}}
}
