# The linters of make lint. Each one finds a class of bugs; gofmt takes care of style. contextcheck is not used, because it
# also reports objects that are meant to live longer than the call that creates them.
version: "2"
linters:
  default: none
  enable:
    - bodyclose     # responses of HTTP clients are closed
    - copyloopvar
    - errcheck      # errors are not ignored
    - errorlint     # errors.Is and errors.As, not ==
    - govet
    - ineffassign
    - nilerr        # an error is not turned into nil
    - noctx         # requests carry a context
    - staticcheck
    - unconvert
    - unused
    - usestdlibvars
    - wastedassign
  settings:
    staticcheck:
      checks: [all, -ST*, -QF*] # all but the checks of style
    errcheck:
      exclude-functions:
        - fmt.Fprint(io.Writer)
        - fmt.Fprintln(io.Writer)
        - fmt.Fprintf(io.Writer)
        - (io.Closer).Close
        - (*os.File).Close
  exclusions:
    generated: strict
    rules:
      # Deferred calls of Close are only used for files that were read. Written files are synced and closed explicitly.
      - source: '^\s*defer \w+\.Close\(\)'
        linters: [errcheck]
      # Processes and connections of these tests end with their cluster.
      - path: cluster-tests/chaos/
        linters: [noctx]
      - path: _test\.go
        linters: [errcheck, noctx]
formatters:
  enable: [gofmt]
