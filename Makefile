# make train   sets up .venv and trains a ResNet on handwritten digits: 2 pipelines x 2 stages on this machine
# make test    sets up .venv and runs the tests
# make test-all   and the long ones among them: a minute of chaos under every synchroniser, and more
# make test-gpu   training jobs on this machine's GPUs against its CPUs, then bench/gpu.py: out/gpu-report.md;
#              GPU_ARGS=--quick runs fewer jobs, GPU_ARGS=--help lists the options
# make check   formatting, lint, types
# make tables  writes the tables that are read off the code into the pages of docs/
# make search  ten thousand random jobs on a virtual clock, killed, frozen and cut off, held against laws (some minutes);
#              and a hundred thousand orders in which HetPipe's pipelines may get on, against its bound
# make compare   ways to keep replicas together on this machine, in some minutes: out/compare/index.html
# make references   the commands of five other systems, as their READMEs have them, shortened, a line each (half an hour);
#              interrupted, it goes on where it was. DATA=DIR gives other inputs, REFERENCES='zoo mxnet/top-k' runs some
# make bench   the benchmarks of docs/benchmarks.md
# make clean   removes .venv and caches; results (runs, out, checkpoints) stay
#
# PYTHON=python3.12 chooses the Python that .venv is made with; VENV=DIR another place for it;
# TRAIN_ARGS='...' other arguments for train_resnet.py; TEST_ARGS='-k mpi' for pytest, which runs TESTS_AT_ONCE (2).

PYTHON ?= python3
VENV ?= .venv
TRAIN_ARGS ?= --dataset digits --placement local_2x2 --pipeline pipedream --batch-size 32 \
    --learning-rate 0.03 --lr-schedule cosine --epochs 5
TEST_ARGS ?=
TESTS_AT_ONCE ?= 2

STAMP := $(VENV)/.installed
export PATH := $(abspath $(VENV))/bin:$(PATH)

.PHONY: train test test-all test-gpu check tables search compare references bench clean env host
.DELETE_ON_ERROR:

train: env
	heturun -c config/local.yml python3 train_resnet.py $(TRAIN_ARGS)

test: env host
	python3 -m pytest -n $(TESTS_AT_ONCE) --dist loadgroup $(TEST_ARGS)

test-all: export HETURUN_THOROUGH = 1
test-all: export HETURUN_CHAOS_S ?= 60
test-all: test

test-gpu: env
	@python3 -m tests.gpu_report $(GPU_ARGS)

check: env
	ruff format --check .
	ruff check .
	mypy

tables: env
	python3 docs/write_tables.py

search: env
	python3 -m pipeline.simulation.fuzz.jobs --jobs 10000
	python3 -m pipeline.simulation.fuzz.hetpipe_staleness --orders 100000

# Speeds are of emulated devices, so that four replicas have room on two cores; losses are those of handwritten digits.
compare: env
	heturun compare -w 4 --launcher threads --run allreduce --run preduce --run preduce:overlap-sync --run adpsgd \
	    --run hetpipe:staleness=1 --run ef_sgd:compressor=sign --hetero 0 --hetero slow:pipeline=3,factor=5 \
	    --warmup 5 --steps 30 --out out/compare/speeds \
	    -- python3 train_resnet.py --placement 1x4 --pipeline dp --batch-size 8 --emulate 20,40
	heturun compare -w 4 --launcher threads --run allreduce --run preduce:overlap-sync --run adpsgd \
	    --hetero slow:pipeline=3,factor=5 --warmup 10 --steps 150 --out out/compare/losses \
	    -- python3 train_resnet.py --placement 1x4 --pipeline dp --batch-size 32 --model examples/small.py:net \
	    --dataset digits --learning-rate 0.02 --lr-schedule constant --validate-every 100
	heturun report out/compare/speeds out/compare/losses --out out/compare

references: env
	python3 examples/references/run_references.py $(if $(DATA),--data "$(DATA)") $(REFERENCES)

bench: env
	python3 bench/transport.py
	python3 bench/pipeline_throughput.py
	python3 bench/coordinator.py
	python3 bench/hetero.py
	python3 bench/recovery_time.py
	python3 bench/fault_soak.py
	python3 bench/trace_accuracy.py
	python3 bench/gpu.py

env: $(STAMP)

$(STAMP): pyproject.toml
	@test -x $(VENV)/bin/python3 || $(PYTHON) -m venv $(VENV) || \
	    { echo "make: $(PYTHON) cannot make a virtual environment; on Debian and Ubuntu: apt-get install python3-venv" >&2; exit 1; }
	$(VENV)/bin/python3 -m pip install --disable-pip-version-check --progress-bar off -e '.[dev]'
	@touch $@

# The tests of two hosts need sshd and ip, and a root who may make network namespaces; without them they are skipped.
host:
	@if [ "$$(id -u)" = 0 ]; then \
	    if ! { [ -x /usr/sbin/sshd ] && command -v ip >/dev/null && command -v rsync >/dev/null; } && command -v apt-get >/dev/null; then \
	        { apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -y -qq openssh-server iproute2 rsync; } \
	            || echo "make: no sshd or ip could be installed: the tests of two hosts will be skipped" >&2; \
	    fi; \
	    mkdir -p /run/sshd; \
	fi

clean:
	@test ! -e $(VENV) || test -f $(VENV)/pyvenv.cfg || \
	    { echo "make: VENV=$(VENV) is no virtual environment, so it stays; remove it by hand" >&2; exit 1; }
	rm -rf $(VENV) build dist *.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
