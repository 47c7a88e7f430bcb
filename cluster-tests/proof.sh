#!/usr/bin/env bash
# Runs the full verification suite and prints a summary table. Run it with make proof on an otherwise idle machine.
# usage: cluster-tests/proof.sh [PART...]. Each part is a target of the Makefile, and leaves its output in bin/proof.
set -uo pipefail
cd "$(dirname "$0")/.."
logs=bin/proof

# The parts in virtual time give the same results however slowly they run. So they use the CPU that real processes leave idle.
virtual=(planted sim sim-health sim-redis sim-splits sim-tasks)
# suggest-scan does not need real time either. It runs in this group because this group finishes first.
real=(chaos upgrade chaos-splits chaos-tasks suggest-scan)
# These need the whole machine: fuzzing is limited by time, and the console has time limits.
alone=(fuzz console-cases)
all=("${virtual[@]}" "${real[@]}" "${alone[@]}")

# The sizes keep the whole run at about two hours on two cores. The environment overrides them.
export CHAOS_MINUTES=${CHAOS_MINUTES:-1} # every kind of fault runs once in any case
export CHAOS_SECONDS=${CHAOS_SECONDS:-20}
export SIM_HOURS=${SIM_HOURS:-4}
export FUZZ_MINUTES=${FUZZ_MINUTES:-8}
# The published figures change only on request.
export CHAOS_OUT=${CHAOS_OUT-} SIM_OUT=${SIM_OUT-}

chosen=("${@:-${all[@]}}")
for part in "${chosen[@]}"; do
	if [[ " ${all[*]} " != *" $part "* ]]; then
		echo "unknown part $part: choose from ${all[*]}" >&2
		exit 2
	fi
done
mkdir -p "$logs"
for part in "${chosen[@]}"; do
	rm -f "$logs/$part.result"
done

minutes() { printf '%dm%02ds' $(($1 / 60)) $(($1 % 60)); }

# run NICENESS PART... runs the given parts sequentially, skipping those that were not chosen.
run() {
	local niceness=$1 part begun result settings
	for part in "${@:2}"; do
		[[ " ${chosen[*]} " == *" $part "* ]] || continue
		# Real processes are much slower, so only the simulation runs this test at full size.
		case $part in
		chaos-tasks) settings=TASKS=${TASKS:-100000} ;;
		*) settings= ;;
		esac
		echo "$(date +%T) $part begins; its output is in $logs/$part.log"
		begun=$SECONDS
		result=passed
		env $settings nice -n "$niceness" "${MAKE:-make}" --no-print-directory "$part" < /dev/null > "$logs/$part.log" 2>&1 || result=FAILED
		echo "$result $((SECONDS - begun))" > "$logs/$part.result"
		echo "$(date +%T) $part $result"
	done
}

# With job control, each background job has its own process group, so an interrupt kills its processes and no others.
set -m
trap 'for pid in $(jobs -p); do kill -- "-$pid"; done; exit 130' INT TERM
run 19 "${virtual[@]}" &
run 0 "${real[@]}" &
wait
run 0 "${alone[@]}" &
wait

failed=0
row='%-14s %-7s %7s %7s %7s %8s  %s\n'
# shellcheck disable=SC2059 # the format is the constant above
printf "\n$row" PART RESULT TIME PASSED FAILED SKIPPED OUTPUT
for part in "${chosen[@]}"; do
	read -r result seconds < "$logs/$part.result" || { result=FAILED seconds=0; }
	log=$logs/$part.log
	passed=$(grep -cE '^ *--- PASS' "$log")
	# Chaos logs a line for each kind of fault that this machine cannot cause.
	skipped=$(grep -cE '^ *--- SKIP|_test\.go:[0-9]+: skip ' "$log")
	if [ "$result" = passed ] && [ "$passed" = 0 ]; then
		result=EMPTY # a part that ran no test proves nothing
	fi
	[ "$result" = passed ] || failed=1
	# shellcheck disable=SC2059
	printf "$row" "$part" "$result" "$(minutes "$seconds")" "$passed" "$(grep -cE '^ *--- FAIL' "$log")" "$skipped" "$log"
done
echo "$(minutes "$SECONDS") in all. The counts are tests and subtests."
exit "$failed"
