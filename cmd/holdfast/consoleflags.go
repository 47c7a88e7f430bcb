package main

import (
	"strings"

	"github.com/spf13/pflag"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/console"
)

// consoleFlags configures the web console.
type consoleFlags struct{ state, path string }

func (c *consoleFlags) add(f *pflag.FlagSet) {
	f.StringVar(&c.state, "console", "on", "serve the web console on the HTTP address: on or off")
	f.StringVar(&c.path, "console-path", console.DefaultPath, "path of the web console")
}

func (c *consoleFlags) check() error {
	if c.state != "on" && c.state != "off" {
		return cli.UsageErrorf("--console must be on or off")
	}
	if c.state == "on" && !console.ValidPath(c.options().Path) {
		return cli.UsageErrorf("--console-path must be a path such as /ops/holdfast/, made of letters, digits, '.', '-' and '_'")
	}
	return nil
}

func (c *consoleFlags) options() console.Options {
	if c.state != "on" {
		return console.Options{}
	}
	return console.Options{Path: strings.TrimSuffix(c.path, "/") + "/"}
}
