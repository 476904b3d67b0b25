# The targets create .venv and install the package into it when needed.
#
# make train        train a small ResNet on handwritten digits: 2 stages x 2 pipelines on this machine, with
#                   PipeDream and partial reduce
# make compare      train with six synchronisers on equal devices, with a straggler and over a slow link, and write a page
#                   of figures (18 short jobs; resumes if interrupted)
# make test         run the fast unit tests and a real job of each main feature; needs no root
# make test-ci      also run the other unit tests, and a real job for every feature of the README
# make test-core    run the long tests of schedules, synchronisers, planning, the launcher and faults, such as 20 s
#                   (HETURUN_CHAOS_S) of random faults under four synchronisers. After a failure or an interruption, it
#                   leaves out the tests that have passed on the same code
# make test-frontends  likewise run the long tests of fit, Pipeline, Trainer, --split, other systems and the manual
# make test-all     run test-ci and both of these; it resumes in the same way
# make test-unit    run only the tests of test-ci that start no Python process
# make costs        run test-all, and record what its tests cost in tests/costs.tsv
# make test-floor   install the lowest declared version of every dependency in .venv-floor (FLOOR_VENV); run the unit
#                   tests and a job of each kind there
# make test-latest  install the newest release of every dependency in .venv-latest (LATEST_VENV), and run test-ci there
# make test-gpu     run `heturun doctor --train` on this machine's GPUs, then bench/gpu.py; fails without a GPU
# make check        check formatting, lint, packed idioms and types
# make tables       regenerate the tables in docs/ from the code
# make docs         build the manual as a searchable site, out/docs/index.html; fails on a broken link
# make search       fuzz 10,000 simulated jobs with kills, freezes and network partitions against invariants, and
#                   100,000 interleavings of HetPipe against its staleness bound; then compare 200 random training
#                   jobs with plain PyTorch or the stock Trainer (SEEDS=200-999 draws others); then run real jobs under
#                   random faults with the other synchronisers, and one with 20 relaunches; also the whole of the sweeps
#                   that the long tests sample, and the tests with models from the Hub (over two hours in all)
# make references   run shortened README commands of five other systems (half an hour; resumes if interrupted).
#                   DATA=DIR gives other inputs, REFERENCES='zoo mxnet/top-k' selects commands
# make bench        measure fine-tuning's speed and the recovery from faults; needs idle cores (see bench/README.md)
# make clean        remove .venv, .venv-floor, .venv-latest and caches; keeps runs/, out/ and checkpoints/
#
# PYTHON=PATH         the interpreter for these environments, in place of that of .python-version
# VENV=DIR            another location for .venv
# TRAIN_ARGS='...'    replaces the arguments of train_resnet.py
# COMPARE_ARGS='--rounds 3'  further options for heturun compare
# TEST_ARGS='-k mpi'  further arguments for pytest
# TESTS_AT_ONCE=N     the number of pytest workers (2; for test-ci 3, for the long tests 4)
# CI_TIERS=ci         leaves the tests of `make test` out of test-ci
# PASSED=FILE         the list of passed tests from which the long tests resume, also after an edit of the code
# FORK_SERVER=        start every process of a test's job afresh (slower; see tests/helpers/plugins/forking)

PYTHON ?= python$(file <.python-version)
VENV ?= .venv
TRAIN_ARGS ?= --dataset digits --model resnet8 --image-size 8 --placement local_2x2 \
    --pipeline pipedream --preduce --batch-size 32 --learning-rate 0.05 --lr-schedule cosine --epochs 8
COMPARE_ARGS ?=
TEST_ARGS ?=
RECORD =
SEEDS ?= 0-199
FORK_SERVER ?= --fork-server
CI_TIERS ?= quick,ci
# The tests that have passed in an unfinished run of a long target, under a checksum of the code.
PASSED = out/$@/$(firstword $(shell find *.py bench config docs examples heturun pipeline tests -type f \
    ! -name costs.tsv ! -name '*.pyc' ! -name '*.nb[ci]' | sort | xargs cat | cksum))
FLOOR_VENV ?= .venv-floor
LATEST_VENV ?= .venv-latest
FLOOR_JOBS := $(addprefix tests/integration/, \
    test_jobs.py::test_two_pipelines_of_two_stages_equal_one_process_with_the_double_batch \
    test_jobs.py::test_transports_agree_bit_for_bit \
    test_jobs.py::test_a_checkpoint_of_four_stages_resumes_with_two \
    test_elastic.py::test_every_sample_is_seen_once_an_epoch_and_the_loss_falls \
    test_elastic.py::test_all_workers_as_threads_of_one_process \
    test_parameter_server_jobs.py::test_synchronous_servers_are_an_all_reduce \
    test_parameter_server_jobs.py::test_under_torchrun_rank_0_starts_a_server \
    test_fit_jobs.py::test_unseeded_ranks_train_rank_zeros_model_and_keep_only_their_stage \
    test_fit_jobs.py::test_elastic_replicas_start_from_pipeline_zero_with_flags_from_the_environment \
    test_unchanged_programs.py test_pods.py)

STAMP := $(VENV)/.installed
TRAIN_STAMP := $(VENV)/.installed-for-training
export PATH := $(abspath $(VENV))/bin:$(PATH)

.PHONY: train test test-ci test-core test-frontends test-all test-unit costs test-floor test-gpu check tables docs search compare references bench clean env bytecode host
.DELETE_ON_ERROR:

# Python compiles only the modules that the job imports, and must keep them, or every process would do so again.
train: $(TRAIN_STAMP)
	env -u PYTHONDONTWRITEBYTECODE heturun -c config/local.yml python3 train_resnet.py --log-style steps $(TRAIN_ARGS)

compare: $(TRAIN_STAMP)
	env -u PYTHONDONTWRITEBYTECODE heturun compare -w 6 \
	    --run 'all-reduce: --sync allreduce' --run 'int8 all-reduce: --compressor int8' \
	    --run 'partial reduce: --preduce' --run 'AD-PSGD: --adpsgd' --run 'local SGD: --local-sgd' \
	    --run 'HetPipe: --pipeline hetpipe' \
	    --hetero link:between=replicas,bandwidth=10Gbit \
	    --hetero turns:factor=3,lasts=2+link:between=replicas,bandwidth=10Gbit \
	    --hetero link:between=replicas,bandwidth=30Mbit \
	    --target acc=94% --warmup 10 --out out/compare $(COMPARE_ARGS) \
	    -- python3 train_resnet.py --placement 2x3 --pipeline pipedream --model examples/paced.py:perceptron --partition 1,1 \
	    --dataset examples/paced.py:digits --batch-size 16 --epochs 2 --eval-steps 10 --disp-batches 5 --no-plots \
	    --learning-rate 0.1 --momentum 0.5 --lr-schedule linear --warmup-steps 6 --heartbeat-timeout 60

test: bytecode
	python3 -m pytest -n $(or $(TESTS_AT_ONCE),2) --dist loadgroup $(FORK_SERVER) --tiers quick $(TEST_ARGS)

# Jobs spend much of their time waiting, so three workers suit two cores.
PYTEST_JOBS = python3 -m pytest -n $(or $(TESTS_AT_ONCE),3) --dist loadgroup $(FORK_SERVER)

test-ci: bytecode host
	$(PYTEST_JOBS) --tiers $(CI_TIERS) $(TEST_ARGS)

# The long tests wait for timeouts too.
test-core test-frontends test-all: TESTS_AT_ONCE ?= 4
test-core: SELECTED = --tiers long --area core
test-frontends: SELECTED = --tiers long --area frontends
test-all: SELECTED = --tiers quick,ci,long
test-core test-frontends test-all: bytecode host
	passed=$(PASSED); $(PYTEST_JOBS) $(SELECTED) --resume=$$passed $(RECORD) $(TEST_ARGS) && rm -f $$passed

test-unit: bytecode
	python3 -m pytest -n $(or $(TESTS_AT_ONCE),2) -m 'not integration' $(TEST_ARGS)

costs: RECORD = --record-costs=tests/costs.tsv
costs: test-all

# uv resolves the lowest versions in seconds; pip backtracks through them for a very long time.
test-floor: export PATH := $(abspath $(FLOOR_VENV))/bin:$(PATH)
test-floor:
	@test -x $(FLOOR_VENV)/bin/python3 || $(PYTHON) -m venv $(FLOOR_VENV)
	$(FLOOR_VENV)/bin/python3 tests/floors.py > $(FLOOR_VENV)/floors.txt
	$(FLOOR_VENV)/bin/python3 -m pip install --disable-pip-version-check --quiet uv
	$(FLOOR_VENV)/bin/uv pip install --python $(FLOOR_VENV)/bin/python3 --compile-bytecode -c $(FLOOR_VENV)/floors.txt -e '.[dev]'
	$(FLOOR_VENV)/bin/python3 -m pytest -n $(or $(TESTS_AT_ONCE),2) -m 'not integration' $(TEST_ARGS)
	$(FLOOR_VENV)/bin/python3 -m pytest -n $(or $(TESTS_AT_ONCE),2) --tiers quick,ci,long $(FLOOR_JOBS)

# The stamp keeps test-ci from installing again with pip.
.PHONY: test-latest
test-latest:
	@test -x $(LATEST_VENV)/bin/python3 || $(PYTHON) -m venv $(LATEST_VENV)
	$(LATEST_VENV)/bin/python3 -m pip install --disable-pip-version-check --quiet uv
	$(LATEST_VENV)/bin/uv pip install --python $(LATEST_VENV)/bin/python3 --compile-bytecode --upgrade -e '.[dev]'
	@touch $(LATEST_VENV)/.installed
	$(MAKE) test-ci VENV=$(LATEST_VENV)

test-gpu: env
	@python3 -c 'import sys, torch; sys.exit(not torch.cuda.is_available())' || \
	    { echo "make: torch can use no GPU here, so nothing was run; heturun doctor checks the driver" >&2; exit 1; }
	heturun doctor --train
	python3 bench/gpu.py

check: env
	ruff format --check .
	ruff check .
	python3 tests/idioms.py heturun pipeline datasets examples *.py
	mypy

tables: env
	python3 docs/write_tables.py

docs: env
	python3 -m pip install --disable-pip-version-check --quiet -e '.[docs]'
	python3 -m sphinx --quiet --fresh-env --fail-on-warning --conf-dir docs . out/docs
	@echo "open out/docs/index.html"

search: bytecode host
	python3 -m tests.fuzz.jobs --jobs 10000
	python3 -m tests.fuzz.hetpipe_staleness --orders 100000
	python3 -m tests.random_jobs $(SEEDS)
	$(PYTEST_JOBS) --tiers search $(TEST_ARGS)

references: env
	python3 examples/references/run_references.py $(if $(DATA),--data "$(DATA)") $(REFERENCES)

bench: env
	python3 bench/finetune.py
	python3 bench/split.py
	python3 bench/sft.py --methods lora
	python3 bench/replan.py
	python3 bench/recovery_time.py --only kill --only freeze --rounds 5
	python3 -m bench.week --weeks 500 --rates 10

env: $(STAMP)

# Training needs none of the tools and optional libraries of the dev extra, whose installation serves it too.
$(TRAIN_STAMP): PACKAGE = .
$(STAMP): PACKAGE = .[dev]
$(STAMP) $(TRAIN_STAMP): pyproject.toml
	@test -x $(VENV)/bin/python3 || $(PYTHON) -m venv $(VENV) || \
	    { echo "make: $(PYTHON) cannot create a virtual environment; install it with its venv module, or set PYTHON" >&2; exit 1; }
	$(VENV)/bin/python3 -m pip install --disable-pip-version-check --progress-bar off --no-compile -e '$(PACKAGE)'
	@# pip would compile on one core, and also the libraries' own tests. Some libraries ship files that do not compile.
	@test '$(PACKAGE)' = . || $(VENV)/bin/python3 -m compileall -qq -j 0 -x 'site-packages/.*/tests/' $(VENV)/lib || true
	@touch $@ $(TRAIN_STAMP)

# pip does not compile an editable install. Under PYTHONDONTWRITEBYTECODE, every process would compile it again.
bytecode: env
	@python3 -m compileall -q heturun pipeline bench tests/helpers tests/simulated_gpu

# The two-host tests need sshd, ip, nft and permission to create network namespaces, and are skipped without them.
host:
	@if [ "$$(id -u)" = 0 ]; then \
	    if ! { [ -x /usr/sbin/sshd ] && command -v ip >/dev/null && command -v rsync >/dev/null && [ -x /usr/sbin/nft ] \
	           && command -v tcsh >/dev/null && command -v wg >/dev/null && command -v wireguard-go >/dev/null; } \
	        && command -v apt-get >/dev/null; then \
	        { apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends \
	              openssh-server tcsh iproute2 nftables rsync wireguard-go wireguard-tools; } \
	            || echo "make: could not install sshd and ip; the two-host tests will be skipped" >&2; \
	    fi; \
	    mkdir -p /run/sshd; \
	fi

clean:
	@test ! -e $(VENV) || test -f $(VENV)/pyvenv.cfg || \
	    { echo "make: VENV=$(VENV) is not a virtual environment and was not removed; remove it by hand" >&2; exit 1; }
	rm -rf $(VENV) .venv-floor .venv-latest build dist *.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
