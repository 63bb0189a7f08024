git init --quiet repository
cd repository
echo text >file
git add file
git -c user.name=Test -c user.email=test@example.com commit --quiet --message first
git log --format='%T %s' --stat
