# The ID of a commit depends on its times.
export GIT_AUTHOR_DATE=2024-01-01T00:00:00Z GIT_COMMITTER_DATE=2024-01-01T00:00:00Z
git init --quiet repository
cd repository
echo text >file
git add file
git diff --cached --quiet ||
  git -c user.name=Test -c user.email=test@example.com commit --quiet --message first
git log --format='%T %s' --stat
