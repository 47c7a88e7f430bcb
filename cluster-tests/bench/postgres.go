package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"

	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/holdfastdb/holdfast/internal/testenv/testproc"
)

// postgresPeer is a single PostgreSQL server with default settings, so every commit is synced to disk.
type postgresPeer struct {
	dir       string
	server    *testproc.Process
	pool      *pgxpool.Pool
	statement string
}

// postgresCommand returns a command for one of Debian's PostgreSQL binaries. These binaries do not run as root, so if this
// process is root, the command runs as the postgres user, who is also made the owner of dir.
func postgresCommand(ctx context.Context, dir, name string, args ...string) (*exec.Cmd, error) {
	found, _ := filepath.Glob("/usr/lib/postgresql/*/bin/" + name) // the pattern is valid
	if len(found) == 0 {
		return nil, errors.New("install the Debian package postgresql")
	}

	cmd := exec.CommandContext(ctx, found[len(found)-1], args...)
	if cmd.Dir = dir; os.Geteuid() != 0 {
		return cmd, nil
	}

	owner, err := user.Lookup("postgres")
	if err != nil {
		return nil, err
	}

	uid, _ := strconv.Atoi(owner.Uid) // user and group ids are always numeric on Linux
	gid, _ := strconv.Atoi(owner.Gid)
	cmd.SysProcAttr = &syscall.SysProcAttr{Credential: &syscall.Credential{Uid: uint32(uid), Gid: uint32(gid)}}
	return cmd, os.Chown(dir, uid, gid)
}

func startPostgres(ctx context.Context) (_ *postgresPeer, err error) {
	p := &postgresPeer{}
	if p.dir, err = os.MkdirTemp("", "holdfast-bench-postgres-*"); err != nil {
		return nil, err
	}

	if err := p.start(ctx); err != nil {
		p.close()
		return nil, fmt.Errorf("start PostgreSQL: %w", err)
	}

	rows := make([]string, eventsPerBatch)
	for i := range rows {
		rows[i] = fmt.Sprintf("($%d, $%d, $%d, $%d, $%d, '/shop/products', $%d)", 6*i+1, 6*i+2, 6*i+3, 6*i+4, 6*i+5, 6*i+6)
	}

	p.statement = "INSERT INTO events VALUES " + strings.Join(rows, ", ") + " ON CONFLICT DO NOTHING"
	return p, nil
}

func (p *postgresPeer) start(ctx context.Context) error {
	create, err := postgresCommand(ctx, p.dir, "initdb", "-D", "data", "-U", "bench", "-A", "trust", "--no-sync", "--no-locale")
	if err != nil {
		return err
	}

	if out, err := create.CombinedOutput(); err != nil {
		return fmt.Errorf("%w: %s", err, out)
	}

	addrs, err := testproc.FreeAddrs(ctx, 1)
	if err != nil {
		return err
	}

	_, port, _ := net.SplitHostPort(addrs[0])
	serve, err := postgresCommand(ctx, p.dir, "postgres", "-D", "data", "-p", port, "-k", p.dir)
	if err != nil {
		return err
	}

	if p.server, err = startCommand(serve); err != nil {
		return err
	}
	if p.pool, err = pgxpool.New(ctx, fmt.Sprintf("postgres://bench@%s/postgres?sslmode=disable&pool_max_conns=%d", addrs[0], eventCallers)); err != nil {
		return err
	}

	return awaitSuccess(ctx, "create a table", func() error {
		_, err := p.pool.Exec(ctx, `CREATE TABLE events (message_id text PRIMARY KEY, time timestamptz, event text, user_id text, anonymous_id text,
			path text, properties jsonb)`)
		return err
	})
}

// insert stores a batch of events with one prepared statement. It skips the JSON parsing that a real collector would need.
func (p *postgresPeer) insert(ctx context.Context, _, _ int) error {
	values := make([]any, 0, 6*eventsPerBatch)
	eachEvent(func(e *trackEvent) {
		values = append(values, string(e.id), e.at, string(e.name), string(e.user), string(e.device), string(e.properties))
	})
	_, err := p.pool.Exec(ctx, p.statement, values...)
	return err
}

func (p *postgresPeer) close() {
	if p.pool != nil {
		p.pool.Close()
	}
	if p.server != nil {
		stopProcesses(p.server)
	}

	_ = os.RemoveAll(p.dir) // best effort: it is a temporary directory
}
