// Package public declares the listener for the routes that browsers, mail clients and delivery providers call; see serve.Route.
package public

import (
	"errors"
	"net/url"
	"strings"

	"github.com/spf13/pflag"

	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Type declares the --public listener and its command-line flags.
var Type = serve.Type{Options: func() serve.Options { return new(Flags) }}

// Flags are the command-line flags that configure the public listener.
type Flags struct {
	// Addr is the listen address. If it is empty, the listener is disabled.
	Addr string
	// URL is the external base URL for generated links. If it is empty, links point to the node itself.
	URL string

	certificates serve.CertificateFlags
}

// AddFlags implements serve.Options.
func (o *Flags) AddFlags(f *pflag.FlagSet) {
	f.StringVar(&o.Addr, "public", "", "public address that serves only what browsers and providers need: routes with a ticket, links in notifications, uploads and shares, such as :8081")
	f.StringVar(&o.URL, "public-url", "", "URL at which the internet reaches --public, such as https://notify.example.com; the same on all nodes")
	serve.MarkClusterWide(f, "public-url")
	o.certificates.Add(f, "public")
}

// Check implements serve.Options.
func (o *Flags) Check() error {
	if err := o.certificates.Check(); err != nil {
		return err
	}

	const maxURL = 128 // links must fit into a line of a mail header
	if o.URL == "" {
		return nil
	}
	u, err := url.Parse(o.URL)
	if err != nil || (u.Scheme != "http" && u.Scheme != "https") || u.Host == "" || strings.ContainsAny(o.URL, "@?# <>") || len(o.URL) > maxURL {
		return errors.New("--public-url must be an http or https URL of up to 128 bytes without user, query and fragment, such as https://notify.example.com")
	}
	return nil
}

// Listeners implements serve.Options.
func (o *Flags) Listeners() []serve.Listener {
	port := &serve.PublicPort{Routes: true, URL: strings.TrimRight(o.URL, "/"), Certificates: o.certificates.Pairs()}
	return []serve.Listener{{Name: "public", Addr: o.Addr, Public: port}}
}
